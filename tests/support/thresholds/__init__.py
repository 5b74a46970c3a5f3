"""The scripts, runs and oracles of tests/thresholds."""
