"""Runs scripts that are written for torchrun unchanged, and replays them (docs/design/ddp-scripts.md)."""
