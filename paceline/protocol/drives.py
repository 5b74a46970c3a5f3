"""Fits paths with a drive, such as "C:/data", into a tree with one root, where that path is "/@C/data".

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import re


def has_drive(path: str) -> bool:
    return path[1:2] == ":" and re.match("[A-Z]:(/|$)", path) is not None


def is_absolute(path: str) -> bool:
    """True for an absolute path of any system."""
    return path.startswith("/") or has_drive(path)


def without_drive(path: str) -> str:
    return f"/@{path[0]}{path[2:]}" if has_drive(path) else path


def with_drive(path: str) -> str:
    return re.sub("^/@([A-Z])(?=/|$)", r"\1:", path)
