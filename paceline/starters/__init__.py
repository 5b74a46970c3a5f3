"""Starts runs on several machines, with torchrun, Ray or SSH."""
