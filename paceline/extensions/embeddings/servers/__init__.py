"""Embedding servers: processes that hold the rows of a run's embeddings, sharded by a hash of the id."""
