"""What the package needs of Linux: system calls, shared memory, processes. Knows nothing of training."""
