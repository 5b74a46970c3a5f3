"""Layers are divided so that the process with the most work has as little as possible."""

from __future__ import annotations

from itertools import combinations, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from paceline.extensions.layouts.layer_calls import LayerCall
from paceline.extensions.layouts.layer_partitioning import partition_chain, partition_layers
from paceline.extensions.layouts.layer_tracing import LayerChain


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
    assert partition_layers([5, 5, 5, 5], 2, sizes, room) == bounds


@pytest.mark.parametrize(
    ("free_bytes", "is_table_trained", "num_worker_layers"),
    [(None, True, 3), (10**6, True, 3), (15_500, True, 1), (15_500, False, 3)],
)
def test_cut_relieves_worker_only_if_host_lacks_memory(
    free_bytes: int | None, is_table_trained: bool, num_worker_layers: int
) -> None:
    """Each layer has 400 bytes. The table, which stays in the worker, has 1,600."""
    table = nn.Embedding(40, 10).requires_grad_(is_table_trained)
    model = nn.Sequential(table, *(nn.Linear(10, 10, bias=False) for _ in range(6)))
    layers = [LayerCall(str(index), -1) for index in range(1, 7)]
    chain = LayerChain(layers, [1] * 6, 6, None, uses_rng=False, host_free_bytes=free_bytes)
    assert partition_chain(model, chain, 2) == [0, num_worker_layers, 6]
