"""Divides parameters into equal shards, one for each process that updates them.

The result depends only on the parameters' sizes, so every process computes the same shards. Parameters are cut at
multiples of ALIGN values, since torch's fused kernels round differently at other offsets (measured: SGD cut at odd
offsets was not bitwise equal, at multiples of 16 it was). Embedding tables with sparse gradients are cut between rows.

``grid`` divides the parameters into small fixed blocks, each with its own optimizer state. A process always updates
whole blocks, so another process can take over any block.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Sequence
from dataclasses import dataclass
from itertools import pairwise

ALIGN = 64  # shards begin at multiples of this many elements, which aligns them to SIMD vectors and cache lines


@dataclass(frozen=True, slots=True)
class Piece:
    """Values ``[start, stop)`` of the flattened parameter number ``param``."""

    param: int
    start: int
    stop: int


def padded(size: int) -> int:
    """Returns ``size`` rounded up to a multiple of ALIGN."""
    return -(-size // ALIGN) * ALIGN


def partition(sizes: Sequence[int], parts: int, *, grains: Sequence[int] = ()) -> tuple[tuple[Piece, ...], ...]:
    """Divides parameters into ``parts`` contiguous shards, in order. ``sizes``: the number of values of each parameter.

    Sizes are rounded up to multiples of ALIGN. Shards differ by at most ALIGN values, and may be empty. If ``grains``
    is given, parameter i is cut only at multiples of ``grains[i]``, which moves a cut by at most half of that.
    """
    assert parts >= 1, "no parts to cut into"
    assert not any(grain % ALIGN for grain in grains), "a grain that is no multiple of ALIGN"
    shares: list[list[Piece]] = [[] for _ in range(parts)]
    lines = sum(padded(size) for size in sizes) // ALIGN
    ends = [lines * (part + 1) // parts * ALIGN for part in range(parts)]
    part, before = 0, 0
    for param, size in enumerate(sizes):
        start, stop = 0, padded(size)
        grain = grains[param] if grains else ALIGN
        while start < stop:
            while before + start >= ends[part]:
                part += 1
            cut = stop if part == parts - 1 else min(stop, (ends[part] - before + grain // 2) // grain * grain)
            if cut > start:
                shares[part].append(Piece(param, start, cut))
                start = cut
            if start < stop:
                part += 1
        before += stop
    return tuple(tuple(share) for share in shares)


def grid(
    sizes: Sequence[int],
    parts: int,
    *,
    most: int,
    whole: bool = False,
    grains: Sequence[int] = (),
    tables: Container[int] = (),
) -> tuple[Piece, ...]:
    """Divides the parameters into ``parts`` equal shards, and each shard into blocks of at most ``most`` values.
    Returns the blocks. Parameters in ``tables`` (with sparse gradients) are cut only between shards. With ``whole``,
    each parameter is one block."""
    assert most >= ALIGN, "blocks of less than a line"
    if whole:
        return tuple(Piece(param, 0, padded(size)) for param, size in enumerate(sizes) if size)
    blocks = []
    for piece in (piece for share in partition(sizes, parts, grains=grains) for piece in share):
        lines = (piece.stop - piece.start) // ALIGN
        count = 1 if piece.param in tables else -(-lines // (most // ALIGN))
        cuts = [piece.start + lines * number // count * ALIGN for number in range(count)] + [piece.stop]
        blocks += [Piece(piece.param, start, stop) for start, stop in pairwise(cuts)]
    return tuple(blocks)


def deal(blocks: Sequence[Piece], parts: int) -> tuple[tuple[Piece, ...], ...]:
    """Groups consecutive parameter slices (``blocks``) into ``parts`` shards of about equal size. A slice that crosses
    a shard boundary goes to the shard that contains its midpoint."""
    lines = sum(block.stop - block.start for block in blocks) // ALIGN
    ends = [lines * (part + 1) // parts * ALIGN for part in range(parts)]
    shares: list[list[Piece]] = [[] for _ in range(parts)]
    before = 0
    for block in blocks:
        size = block.stop - block.start
        shares[bisect_left(ends, before + size / 2)].append(block)
        before += size
    return tuple(tuple(share) for share in shares)
