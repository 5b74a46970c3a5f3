"""What the processes of one host share: memory, locks, the run state, and sockets for messages."""
