"""The cut of parameters into shares: complete, in order, aligned and even."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.partition import ALIGN, ParamSlice, group_into_shards, padded_size, partition, split_into_blocks

SIZES = st.lists(st.one_of(st.integers(0, 3), st.integers(0, 5 * ALIGN), st.integers(0, 10**12)), max_size=12)
PARTS = st.integers(1, 40)


def all_slices(shares: Sequence[Sequence[ParamSlice]]) -> list[ParamSlice]:
    return [piece for share in shares for piece in share]


def num_values(share: Sequence[ParamSlice]) -> int:
    return sum(piece.stop - piece.start for piece in share)


@given(SIZES, PARTS)
def test_each_padded_value_is_in_one_slice_in_order(sizes: list[int], parts: int) -> None:
    shares = partition(sizes, parts)
    assert len(shares) == parts
    place = {param: 0 for param, size in enumerate(sizes) if size}
    last = -1
    for piece in all_slices(shares):
        assert piece.param_index >= last
        assert piece.start == place[piece.param_index] < piece.stop
        last, place[piece.param_index] = piece.param_index, piece.stop
    assert place == {param: padded_size(size) for param, size in enumerate(sizes) if size}


@given(SIZES, PARTS)
def test_shards_are_aligned_and_differ_by_one_cache_line(sizes: list[int], parts: int) -> None:
    shares = partition(sizes, parts)
    assert all(piece.start % ALIGN == 0 == piece.stop % ALIGN for piece in all_slices(shares))
    lengths = [num_values(share) for share in shares]
    assert max(lengths) - min(lengths) <= ALIGN


@given(st.lists(st.integers(1, 4 * ALIGN), min_size=1, max_size=5), st.integers(6, 60))
def test_excess_shards_are_empty_and_no_value_is_lost(sizes: list[int], parts: int) -> None:
    shares = partition(sizes, parts)
    assert sum(map(num_values, shares)) == sum(map(padded_size, sizes))
    lines = sum(map(padded_size, sizes)) // ALIGN
    assert sum(1 for share in shares if share) == min(parts, lines)


@given(SIZES, PARTS)
def test_partition_is_deterministic(sizes: list[int], parts: int) -> None:
    assert partition(sizes, parts) == partition(tuple(sizes), parts)


@pytest.mark.parametrize(
    ("sizes", "parts", "expected"),
    [
        ([], 3, [[], [], []]),
        ([0, 0], 2, [[], []]),
        ([1], 1, [[ParamSlice(0, 0, 64)]]),
        ([1], 3, [[], [], [ParamSlice(0, 0, 64)]]),
        ([1, 0, 1], 2, [[ParamSlice(0, 0, 64)], [ParamSlice(2, 0, 64)]]),
        ([65], 2, [[ParamSlice(0, 0, 64)], [ParamSlice(0, 64, 128)]]),
        ([64, 128], 2, [[ParamSlice(0, 0, 64)], [ParamSlice(1, 0, 128)]]),
        ([192, 64], 2, [[ParamSlice(0, 0, 128)], [ParamSlice(0, 128, 192), ParamSlice(1, 0, 64)]]),
    ],
)
def test_partition_examples(sizes: list[int], parts: int, expected: list[list[ParamSlice]]) -> None:
    assert [list(share) for share in partition(sizes, parts)] == expected


ROWS = st.integers(1, 5 * ALIGN).map(lambda row: math.lcm(ALIGN, row))


@given(st.lists(st.tuples(st.integers(0, 10**6), st.one_of(st.just(ALIGN), ROWS)), max_size=12), PARTS)
def test_tables_are_split_between_rows_without_loss(of: list[tuple[int, int]], parts: int) -> None:
    """Each share ends within half a grain (and a line) of where it would if values were cut apart."""
    sizes, grains = [size for size, _ in of], [grain for _, grain in of]
    shares = partition(sizes, parts, alignments=grains)
    place = [0] * len(sizes)
    for piece in all_slices(shares):
        assert piece.start == place[piece.param_index] < piece.stop
        assert piece.start % grains[piece.param_index] == 0
        assert piece.stop % grains[piece.param_index] == 0 or piece.stop == padded_size(sizes[piece.param_index])
        place[piece.param_index] = piece.stop
    assert place == [padded_size(size) for size in sizes]
    before, total = 0, sum(place)
    for part, share in enumerate(shares[:-1]):
        before += num_values(share)
        assert abs(before - total * (part + 1) / parts) <= max(grains, default=ALIGN) / 2 + ALIGN


@given(SIZES, PARTS)
def test_row_alignment_has_no_effect_without_tables(sizes: list[int], parts: int) -> None:
    assert partition(sizes, parts, alignments=[ALIGN] * len(sizes)) == partition(sizes, parts)


@given(st.integers(0, 10**15))
def test_padding_rounds_up_to_next_multiple(size: int) -> None:
    assert padded_size(size) % ALIGN == 0
    assert 0 <= padded_size(size) - size < ALIGN


# --- the grid ---

GRIDS = st.lists(st.tuples(st.integers(0, 3000), st.sampled_from([64, 64, 192, 320])), min_size=1, max_size=6)


@given(GRIDS, st.integers(1, 7), st.integers(1, 9), st.integers(1, 12), st.booleans())
def test_blocks_are_assigned_whole_and_in_order(
    of: list[tuple[int, int]], parts: int, shares: int, lines: int, whole: bool
) -> None:
    sizes, grains = [size for size, _ in of], [grain for _, grain in of]
    tables = {param for param, grain in enumerate(grains) if grain > 64}
    blocks = split_into_blocks(
        sizes, parts, max_block_size=lines * ALIGN, keep_whole=whole, alignments=grains, sparse_params=tables
    )
    assigned = group_into_shards(blocks, shares)
    assert [block for share in assigned for block in share] == list(blocks)
    assert len(assigned) == shares
    for block in blocks:
        assert block.stop - block.start <= lines * ALIGN or whole or block.param_index in tables
        assert block.start < block.stop
        assert block.start % grains[block.param_index] == 0
    for param, size in enumerate(sizes):
        own = [block for block in blocks if block.param_index == param]
        assert [block.start for block in own[1:]] == [block.stop for block in own[:-1]]
        assert (own[0].start, own[-1].stop) == (0, padded_size(size)) if size else not own


@given(SIZES, PARTS)
def test_shard_imbalance_is_at_most_largest_parameter(sizes: list[int], parts: int) -> None:
    blocks = split_into_blocks(sizes, parts, max_block_size=ALIGN, keep_whole=True)
    assert blocks == tuple(ParamSlice(param, 0, padded_size(size)) for param, size in enumerate(sizes) if size)
    even, largest = sum(map(padded_size, sizes)) / parts, max(map(padded_size, sizes), default=0)
    assert all(abs(num_values(share) - even) <= largest for share in group_into_shards(blocks, parts))


@given(GRIDS, st.integers(1, 7), st.integers(1, 12))
def test_grid_shards_are_as_balanced_as_fresh_partition(of: list[tuple[int, int]], parts: int, lines: int) -> None:
    sizes, grains = [size // grain * grain if grain > 64 else size for size, grain in of], [grain for _, grain in of]
    tables = {param for param, grain in enumerate(grains) if grain > 64}
    blocks = split_into_blocks(sizes, parts, max_block_size=lines * ALIGN, alignments=grains, sparse_params=tables)
    for assigned, cut in zip(group_into_shards(blocks, parts), partition(sizes, parts, alignments=grains), strict=True):
        assert _merged(assigned) == list(cut)


def _merged(pieces: Sequence[ParamSlice]) -> list[ParamSlice]:
    merged: list[ParamSlice] = []
    for piece in pieces:
        if merged and (merged[-1].param_index, merged[-1].stop) == (piece.param_index, piece.start):
            piece = ParamSlice(piece.param_index, merged.pop().start, piece.stop)
        merged.append(piece)
    return merged
