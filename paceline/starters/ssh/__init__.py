"""Starts a run over SSH, with an agent on each host."""
