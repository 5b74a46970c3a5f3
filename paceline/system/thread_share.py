"""Holds the number of threads that a worker may use now. It grows when other ranks of its machine move away."""

from __future__ import annotations

# 0 until the machine's agent reports one. Only the script's thread can apply it, since OpenMP keeps a count per thread.
num_threads = 0
