"""A worker on another host than the coordinator's."""
