"""Joins the processes that torchrun has started into a run."""
