"""Computes a model's matrix products with the fastest CPU kernels that torch has."""
