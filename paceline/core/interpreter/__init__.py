"""Reads and writes what Python has no interface to: frames, iterators and bytecode. Test each new CPython here."""
