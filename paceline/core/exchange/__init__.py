"""Runs inside ``optimizer.step()``: exchanges gradients between workers and updates the shared parameters."""
