"""Replicates a run and its latest checkpoint to a second host, or to an object store."""
