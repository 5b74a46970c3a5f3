"""Measures and simulates configurations, to choose among them."""
