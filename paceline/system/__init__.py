"""Wraps what differs between Linux, macOS and Windows: files, processes, shared memory. Contains no training logic."""
