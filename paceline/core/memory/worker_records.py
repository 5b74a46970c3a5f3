"""Stores a small record for each worker in shared memory, so that the record survives the worker's process."""

from __future__ import annotations

_WORDS = 128  # size of a record's buffer in 64-bit words; each worker alternates between two buffers
ROOM_BYTES = 8 * _WORDS


def words_of_records(workers: int) -> int:
    return 2 * _WORDS * workers


class Records:
    def __init__(self, newest: memoryview[int], words: memoryview[int]) -> None:
        """``newest`` has an integer for each worker: the sequence number of its newest record << 16 | the record's
        length in bytes. ``words``: shared memory for the records."""
        # Accesses to ``words`` need no memory ordering: a record becomes visible only through the later write to
        # ``newest``.
        self._newest, self._words = newest, getattr(words, "raw", words)

    def write(self, worker: int, record: bytes) -> None:
        """Atomically replaces the worker's record, which may have at most ``ROOM_BYTES`` bytes."""
        assert len(record) <= ROOM_BYTES, f"a record of {len(record)} bytes"
        number = (self._newest[worker] >> 16) + 1
        filled = memoryview(record + bytes(-len(record) % 8)).cast("Q")
        start = self._start(worker, number)
        self._words[start : start + len(filled)] = filled
        self._newest[worker] = number << 16 | len(record)

    def read(self, worker: int) -> bytes:
        """Returns the worker's newest record, or empty bytes if it has written none."""
        number, length = divmod(self._newest[worker], 1 << 16)
        if not length:
            return b""
        start = self._start(worker, number)
        return self._words[start : start - -length // 8].tobytes()[:length]

    def _start(self, worker: int, number: int) -> int:
        return _WORDS * (2 * worker + number % 2)
