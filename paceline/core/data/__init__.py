"""Divides samples among workers, and counts the samples in a batch."""
