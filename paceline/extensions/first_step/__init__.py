"""Checks that the workers' first step equals that of single-process training, and warns the user if it does not."""
