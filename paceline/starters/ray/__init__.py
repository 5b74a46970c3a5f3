"""Starts a run on a Ray cluster."""
