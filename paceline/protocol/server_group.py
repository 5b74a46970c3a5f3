"""Encodes a *server group*, the parameter servers that apply a step, in one integer: the group's version and its size.

A group is always servers 0 to ``size`` - 1. Its version rises with each change, so a leaving server can tell whether a
gradient was sent before the change (docs/design/checkpoints-and-scaling.md).
"""

from __future__ import annotations

_SIZE_BITS = 16


def encode_server_group(version: int, size: int) -> int:
    return version << _SIZE_BITS | size


def server_group_size(server_group: int) -> int:
    """Returns the number of active parameter servers, which is encoded in ``server_group``; 0 if workers update the
    parameters."""
    return server_group & (1 << _SIZE_BITS) - 1
