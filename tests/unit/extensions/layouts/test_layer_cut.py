"""Layers are divided so that the process with the most work has as little as possible."""

from __future__ import annotations

from itertools import combinations, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.extensions.layouts.layer_partitioning import partition_layers


@pytest.mark.parametrize(
    ("work", "stages", "bounds"),
    [
        ([5, 5, 5, 5], 2, [0, 2, 4]),
        ([9, 1, 1, 1], 2, [0, 1, 4]),
        ([1, 1, 1, 9], 2, [0, 3, 4]),
        ([3, 0, 3, 0, 3], 3, [0, 1, 3, 5]),
        ([0, 0], 2, [0, 1, 2]),
    ],
)
def test_cut_balances_work(work: list[int], stages: int, bounds: list[int]) -> None:
    assert partition_layers(work, stages) == bounds


@given(st.lists(st.integers(0, 9), min_size=4, max_size=8), st.integers(2, 4))
def test_cut_is_optimal(work: list[int], stages: int) -> None:
    def most(bounds: list[int]) -> int:
        return max(sum(work[start:stop]) for start, stop in pairwise(bounds))

    others = [[0, *stops, len(work)] for stops in combinations(range(1, len(work)), stages - 1)]
    assert most(partition_layers(work, stages)) == min(map(most, others))


@pytest.mark.parametrize(
    ("sizes", "room", "bounds"),
    [
        ([1, 1, 1, 1], [4, 4], [0, 2, 4]),
        ([1, 1, 1, 1], [1, 4], [0, 1, 4]),  # the first device has other layers, too
        ([6, 1, 1, 1], [4, 4], [0, 1, 4]),  # nothing fits: as few bytes too many as possible
    ],
)
def test_cut_respects_memory_limits(sizes: list[int], room: list[float], bounds: list[int]) -> None:
    assert partition_layers([5, 5, 5, 5], 2, [sizes] * 2, room) == bounds
