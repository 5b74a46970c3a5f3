"""A list of byte strings in shared memory, for values that the workers need but no file may hold."""

from __future__ import annotations

import struct

from paceline.errors import ConfigError

SECRET_LOG_WORDS = 1 << 14


class SecretLog:
    """One process appends. The first word counts the entries, and is written last, so a writer that dies leaves no
    partial entry. An entry is its size in bytes, followed by its bytes."""

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words

    def __len__(self) -> int:
        return self._words[0]

    def append(self, data: bytes) -> None:
        start = self._find_start(len(self))
        num_words = _count_words(len(data))
        if start + num_words >= len(self._words):
            raise ConfigError(
                f"the script's changes to sys.argv, sys.path and secret variables exceed {len(self._words) >> 7} kB",
                why="the ranks of mp.spawn get them through a buffer of that size",
                fix="pass large values as arguments of mp.spawn, or in a file",
            )
        content = struct.unpack(f"{num_words}Q", data.ljust(8 * num_words))
        for position, word in enumerate((len(data), *content), start):
            self._words[position] = word
        self._words[0] += 1

    def read(self, index: int) -> bytes:
        start = self._find_start(index)
        size_bytes = self._words[start]
        num_words = _count_words(size_bytes)
        return struct.pack(f"{num_words}Q", *self._words[start + 1 : start + 1 + num_words])[:size_bytes]

    def _find_start(self, index: int) -> int:
        start = 1
        for _ in range(index):
            start += 1 + _count_words(self._words[start])
        return start


def _count_words(size_bytes: int) -> int:
    return -(-size_bytes // 8)
