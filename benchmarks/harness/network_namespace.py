"""Moves this process to a virtual host."""

from __future__ import annotations

import ctypes

_NETWORK = 0x40000000  # CLONE_NEWNET


def enter(namespace: str) -> None:
    """From now on this process, of one thread, is in the network namespace of that name."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _NETWORK):
            raise OSError(ctypes.get_errno(), f"network namespace {namespace} cannot be entered")
