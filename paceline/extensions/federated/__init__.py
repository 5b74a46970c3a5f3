"""Supports federated training with Flower, and differential privacy."""
