"""Embedding tables that accept any 64-bit id, and store their rows in memory-mapped files."""
