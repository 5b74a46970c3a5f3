"""What the processes of one host share: memory, locks, the status board, and sockets for messages."""
