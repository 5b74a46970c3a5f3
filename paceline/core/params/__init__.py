"""Stores a model's parameters and optimizer state in flat vectors, and updates them in shards."""
