"""Tells which file backs an address of this process."""

from __future__ import annotations

from pathlib import Path


def mapped_inode(address: int, name: str) -> int | None:
    """Returns the inode that is mapped at ``address``, if its path contains ``name``."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, stop = (int(text, 16) for text in line.split()[0].split("-"))
        if start <= address < stop and name in line:
            return int(line.split()[4])
    return None
