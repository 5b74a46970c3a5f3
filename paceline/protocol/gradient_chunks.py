"""Divides the gradients of an unchanged script into the chunks that the ranks average one after another."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, NamedTuple

import msgspec

CHUNK_BYTES = 2 << 20
MAX_TOTAL_BYTES = 1 << 40


class GradientRange(msgspec.Struct, frozen=True, array_like=True):
    """The bytes ``[start, stop)`` of the memory that holds the averages."""

    start: Annotated[int, msgspec.Meta(ge=0, le=MAX_TOTAL_BYTES)]
    stop: Annotated[int, msgspec.Meta(ge=0, le=MAX_TOTAL_BYTES)]
    dtype: str

    def is_chunk(self, item_bytes: int) -> bool:
        is_aligned = self.start % item_bytes == self.stop % item_bytes == 0
        return is_aligned and self.start < self.stop <= _next_boundary(self.start)


class ChunkPiece(NamedTuple):
    """The bytes ``[start, stop)`` of one gradient."""

    gradient_index: int
    start: int
    stop: int


def split_into_chunks(gradients: Iterable[GradientRange]) -> tuple[list[GradientRange], list[list[ChunkPiece]]]:
    """Returns the chunks, and the pieces of each. A chunk has one dtype, has no gap, and crosses no multiple of
    CHUNK_BYTES."""
    chunks = list[GradientRange]()
    pieces = list[list[ChunkPiece]]()
    for index, gradient in enumerate(gradients):
        start = gradient.start
        while start < gradient.stop:
            stop = min(gradient.stop, _next_boundary(start))
            if chunks and start % CHUNK_BYTES and (chunks[-1].stop, chunks[-1].dtype) == (start, gradient.dtype):
                chunks[-1] = GradientRange(chunks[-1].start, stop, gradient.dtype)
            else:
                chunks.append(GradientRange(start, stop, gradient.dtype))
                pieces.append([])
            pieces[-1].append(ChunkPiece(index, start - gradient.start, stop - gradient.start))
            start = stop
    return chunks, pieces


def _next_boundary(offset: int) -> int:
    return (offset // CHUNK_BYTES + 1) * CHUNK_BYTES
