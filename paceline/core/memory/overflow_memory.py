"""Holds the files that a rank of an unchanged script must write in each step, while the run's disk is full.

The launcher owns this memory, so it outlives a killed rank as a file would. It is freed when the run ends.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paceline.protocol.messages import REDUCE_COLLECTIVE_ID

_FIRST_SEGMENT_ID = 2 * REDUCE_COLLECTIVE_ID  # above those of ``chunked_allreduce.py``
_HEADER_BYTES = 8  # a segment begins with the size of its content
_MIN_SIZE_BITS = 16
_NUM_SIZES = 64


class OverflowMemory:
    """Numbered byte strings, each with one writer. A kill leaves a string's old or new content.

    ``segment_ids``: shared words that name each string's segment; 0 if it has none.
    ``request_memory``: see ``Collectives``.
    """

    def __init__(
        self,
        segment_ids: memoryview[int],
        request_memory: Callable[[int, str, int, tuple[tuple[int, int, int], ...]], Any],
    ) -> None:
        self._segment_ids = segment_ids
        self._request_memory = request_memory
        self._memory_by_segment_id = dict[int, memoryview]()

    def __contains__(self, index: int) -> bool:
        return self._segment_ids[index] != 0

    def read(self, index: int) -> bytes:
        memory = self._map(self._segment_ids[index])
        return bytes(memory[_HEADER_BYTES:][: memory.cast("Q")[0]])

    def write(self, index: int, data: bytes) -> None:
        """Each string alternates between two segments of each size. A segment's ID ends with the bits of its size."""
        size_bits = max((_HEADER_BYTES + len(data)).bit_length(), _MIN_SIZE_BITS)
        segment_id = _FIRST_SEGMENT_ID + 2 * index * _NUM_SIZES + size_bits
        if segment_id == self._segment_ids[index]:
            segment_id += _NUM_SIZES
        _write_at_end(self._map(segment_id), 0, data)
        self._segment_ids[index] = segment_id

    def append(self, index: int, data: bytes) -> None:
        memory = self._map(self._segment_ids[index])
        size_bytes = memory.cast("Q")[0]
        if _HEADER_BYTES + size_bytes + len(data) <= len(memory):
            _write_at_end(memory, size_bytes, data)
        else:
            self.write(index, self.read(index) + data)

    def discard(self, index: int) -> None:
        self._segment_ids[index] = 0

    def _map(self, segment_id: int) -> memoryview:
        if segment_id not in self._memory_by_segment_id:
            size_bytes = 1 << segment_id % _NUM_SIZES
            memory = self._request_memory(segment_id, "what the full disk cannot hold", size_bytes, ())
            self._memory_by_segment_id[segment_id] = memoryview(memory)
        return self._memory_by_segment_id[segment_id]


def _write_at_end(memory: memoryview, size_bytes: int, data: bytes) -> None:
    memory[_HEADER_BYTES + size_bytes :][: len(data)] = data
    memory.cast("Q")[0] = size_bytes + len(data)
