"""Training on one host."""
