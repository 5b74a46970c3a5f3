"""Stores a small record for each worker in shared memory, so that the record survives the worker's process."""

from __future__ import annotations

_RECORD_WORDS = 512  # size of a record's buffer in 64-bit words; each worker alternates between two buffers
MAX_RECORD_BYTES = 8 * _RECORD_WORDS


def words_needed(workers: int) -> int:
    return 2 * _RECORD_WORDS * workers


class WorkerRecords:
    def __init__(self, headers: memoryview[int], words: memoryview[int]) -> None:
        """``headers`` has an integer for each worker: the sequence number of its latest record << 16 | the record's
        length in bytes. ``words``: shared memory for the records."""
        # Accesses to ``words`` need no memory ordering: a record becomes visible only through the later write to
        # ``headers``.
        self._headers = headers
        self._words = getattr(words, "raw", words)

    def write(self, worker: int, record: bytes) -> None:
        """Atomically replaces the worker's record, which may have at most ``MAX_RECORD_BYTES`` bytes."""
        assert len(record) <= MAX_RECORD_BYTES, f"a record of {len(record)} bytes"
        seq = (self._headers[worker] >> 16) + 1
        padded = memoryview(record + bytes(-len(record) % 8)).cast("Q")
        start = self._buffer_offset(worker, seq)
        self._words[start : start + len(padded)] = padded
        self._headers[worker] = seq << 16 | len(record)

    def read(self, worker: int) -> bytes:
        """Returns the worker's latest record, or empty bytes if it has written none."""
        seq, length = divmod(self._headers[worker], 1 << 16)
        if not length:
            return b""
        start = self._buffer_offset(worker, seq)
        return self._words[start : start - -length // 8].tobytes()[:length]

    def _buffer_offset(self, worker: int, seq: int) -> int:
        return _RECORD_WORDS * (2 * worker + seq % 2)
