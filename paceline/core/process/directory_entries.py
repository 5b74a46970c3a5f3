"""Lets a patch of ``os.scandir`` return other entries than the directory has."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any


class DirectoryEntries:
    """Mimics the iterator that ``os.scandir`` returns."""

    def __init__(self, entries: Iterator[os.DirEntry[str]]) -> None:
        self._entries = entries

    def __iter__(self) -> DirectoryEntries:
        return self

    def __next__(self) -> os.DirEntry[str]:
        return next(self._entries)

    def __enter__(self) -> DirectoryEntries:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def close(self) -> None:
        pass
