"""Hosts get layers by their memory and speed."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from paceline.errors import ConfigError
from paceline.extensions.layouts.host_partitioning import HostPartitioner, LayerMemory, StageResources, merge_workers
from paceline.extensions.layouts.layer_calls import LayerCall
from paceline.extensions.layouts.layer_tracing import LayerChain
from paceline.extensions.layouts.resource_measurement import measure_saved_tensors

MB = 10**6
LAYERS = [LayerMemory(frozen_bytes=40 * MB, trained_bytes=10 * MB, activation_bytes=20 * MB)] * 24  # 100 MB each
FLOPS = [10**9] * 24
REST = LayerMemory(100 * MB, 0, 100 * MB)


def hosts(*free_mb: float, speeds: tuple[float, ...] = (1, 1, 1, 1)) -> list[StageResources]:
    return [StageResources(f"h{i}", f"{i}", int(free * MB), 4, speeds[i]) for i, free in enumerate(free_mb)]


@pytest.mark.parametrize(
    ("stages", "bounds"),
    [
        (hosts(9000, 9000), [0, 12, 24]),
        (hosts(9000, 9000, speeds=(1, 1.3)), [0, 12, 24]),
        (hosts(9000, 9000, speeds=(1, 3)), [0, 6, 24]),
        (hosts(9000, 600, speeds=(1, 3)), [0, 20, 24]),
        (hosts(600, 9000), [0, 2, 24]),
    ],
)
def test_layers_follow_speed_within_memory(stages: list[StageResources], bounds: list[int]) -> None:
    assert HostPartitioner(stages, LAYERS, REST).partition(FLOPS) == bounds


@given(st.lists(st.integers(2, 6), min_size=2, max_size=4))
def test_model_fits_if_hosts_together_have_fifth_to_spare(shares: list[int]) -> None:
    partitioner = HostPartitioner(hosts(*(1.2 * 2600 * each / sum(shares) for each in shares)), LAYERS, REST)
    assert partitioner.check_fit(partitioner.partition(FLOPS)).startswith("MB needed")


def test_model_that_does_not_fit_is_refused_with_numbers() -> None:
    partitioner = HostPartitioner(hosts(700, 300), LAYERS, REST)
    with pytest.raises(ConfigError, match="h0 1,500 of 700, h1 1,100 of 300"):
        partitioner.check_fit(partitioner.partition(FLOPS))


def test_frozen_weights_beyond_memory_cause_only_warning() -> None:
    partitioner = HostPartitioner(hosts(1200, 1000), LAYERS, REST)
    assert partitioner.check_fit(partitioner.partition(FLOPS)).startswith("warning: memory is short")


def test_processes_of_one_host_share_memory() -> None:
    first, second, third = hosts(1000, 1000, 800)
    assert [each.free_bytes for each in merge_workers([[first, second], [second, third]])] == [500 * MB] * 2


def test_saved_tensors_count_once_and_without_parameters() -> None:
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4), nn.Sigmoid())
    chain = LayerChain([LayerCall(name) for name in "012"], [1] * 3, 3, None, uses_rng=False)
    assert measure_saved_tensors(model, lambda: model(torch.ones(1, 8)), chain) == [[32], [64], [], [16]]
