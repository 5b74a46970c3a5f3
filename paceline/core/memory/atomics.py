"""Writes and reads shared memory with release and acquire semantics.

Without these semantics, on ARM, RISC-V and POWER, another process may see a gradient's "ready" flag before its values.
Python has no such operations, so this file calls two compiled functions. On x86-64, the hardware already guarantees
this order.
"""

from __future__ import annotations

import ctypes
import platform
from collections.abc import MutableSequence
from functools import cache
from pathlib import Path
from typing import Any, cast

from paceline.errors import HostError
from paceline.system.operating_system import COMPILER_FIX

_HAS_STRONG_MEMORY_ORDER = platform.machine() in ("x86_64", "AMD64")
_WORD_BYTES = 8


def atomic_view(words: memoryview[int]) -> memoryview[int]:
    """Wraps 64-bit integers in shared memory so that reads acquire and writes release. Raises HostError if this
    processor needs paceline's compiled library for that, and the library is missing."""
    return words if _HAS_STRONG_MEMORY_ORDER else cast("memoryview[int]", AtomicWords(words))


class FixedLengthWords(MutableSequence[int]):
    """A sequence of 64-bit words with a fixed length."""

    def __delitem__(self, index: object) -> None:
        raise TypeError("memory cannot shrink")

    def insert(self, index: int, value: int) -> None:
        raise TypeError("memory cannot grow")


class AtomicWords(FixedLengthWords):
    """Wraps the memoryview ``raw`` of 64-bit words, with release and acquire semantics."""

    def __init__(self, raw: memoryview[int]) -> None:
        self.raw = raw
        self._length = len(raw)
        self._load = _load_library().paceline_load
        self._store = _load_library().paceline_store
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(raw)) if len(raw) else 0

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return AtomicWords(self.raw[index])
        if not 0 <= index < self._length:
            raise IndexError(index)
        return self._load(self._address + index * _WORD_BYTES)

    def __setitem__(self, index: Any, value: Any) -> None:
        if not 0 <= index < self._length:
            raise IndexError(index)
        self._store(self._address + index * _WORD_BYTES, value)


@cache
def _load_library() -> ctypes.PyDLL:
    try:
        library = ctypes.PyDLL(str(Path(__file__).with_name("libcompiled.so")))  # PyDLL: calls keep the GIL
    except OSError:
        raise HostError(
            f"several workers need the compiled part of paceline on {platform.machine()}, and it is missing",
            why="this CPU may reorder what a process writes to shared memory",
            fix=COMPILER_FIX or "use Python for x86-64",
        ) from None
    library.paceline_load.argtypes = [ctypes.c_void_p]
    library.paceline_load.restype = ctypes.c_uint64
    library.paceline_store.argtypes = [ctypes.c_void_p, ctypes.c_uint64]
    library.paceline_store.restype = None
    return library
