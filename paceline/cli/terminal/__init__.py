"""Formats what the terminal shows."""
