"""Periods of local steps: the steps that a worker takes alone between two synchronizations."""
