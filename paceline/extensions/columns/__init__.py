"""Trains on features that are spread over several tables, each in its own process. Rows are joined by key."""
