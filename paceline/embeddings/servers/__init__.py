"""Row servers: processes that hold the rows of a run's embeddings, each those with its hashes of ids."""
