"""The proxy that represents a remote worker on the coordinator's host."""
