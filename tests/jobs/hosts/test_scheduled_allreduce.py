"""Claims about hosts that all-reduce in a ring, or by halving and doubling. All hosts get the same bits. The oracle is
one process, or the same job on one host."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim

from paceline.core.params.flat_layout import build_layout
from paceline.hosts.allreduce import gradient_buckets, peers, reducers, scheduled_allreduce
from paceline.hosts.codecs import codec_registry
from paceline.paces import Sync
from paceline.protocol.hosts import allreduce_schedule, reduce_scatter, regrouping_rules
from paceline.protocol.hosts.reduce_scatter import RoundValues
from tests.support.jobs.driver import run_job
from tests.support.jobs.host_traffic import TrafficCounts, run_remote_and_local
from tests.support.jobs.host_traffic import seen as seen
from tests.support.jobs.remote_training import (
    EPOCHS,
    OPTIMIZER_FACTORIES,
    SAMPLES,
    count,
    data,
    model,
    train,
    train_irregular_steps,
)
from tests.support.jobs.training_loops import train_and_evaluate, train_skipping_steps

THREE = ("", "b", "c")
FIVE = ("", "b", "c", "d", "e")
NUM_STEPS = 8


@pytest.fixture(params=["halving", "ring"])
def sent(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> list[RoundValues]:
    """Makes three hosts count as many, and a tiny model as several chunks. Collects the rounds that worker 1 sends."""
    monkeypatch.setattr(scheduled_allreduce, "MIN_HOSTS", 3)
    monkeypatch.setattr(scheduled_allreduce, "MAX_CHUNK_BYTES", 1024)
    monkeypatch.setattr(allreduce_schedule, "MIN_RING_SHARD_BYTES", 0 if request.param == "ring" else 2**30)
    monkeypatch.setattr(reducers, "MAX_ALL_GATHER_BYTES", 0)
    monkeypatch.setattr(reduce_scatter, "_SHARD_ALIGNMENT", 1)
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", 64)
    monkeypatch.setattr(gradient_buckets, "MIN_OVERLAP_BYTES", 0)
    messages: list[RoundValues] = []
    send = peers.PeerLinks.send_at_once

    def recording_send(self: Any, peer: int, message: Any, payload: Any = None) -> None:
        if self.rank == 1 and isinstance(message, RoundValues):
            messages.append(message)
        send(self, peer, message, payload)

    monkeypatch.setattr(peers.PeerLinks, "send_at_once", recording_send)
    return messages


def train_on_slices(run: Any, num_workers: int, before_step: Callable[[nn.Sequential, int], None]) -> list[float]:
    """Trains on this worker's part of each batch; without ``run``, on all of it."""
    net = model()
    optimizer = optim.Adam(net.parameters(), lr=0.01)
    part = slice(0, 2 * num_workers)
    if run is not None:
        net, optimizer = run.wrap(net, optimizer)
        part = slice(2 * run.rank, 2 * run.rank + 2)
    for step in range(NUM_STEPS):
        inputs, targets = (tensor[step:][part] for tensor in data().tensors)
        optimizer.zero_grad()
        (net(inputs) - targets).square().mean().backward()
        before_step(net, step)
        optimizer.step()
    return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", [FIVE, ("", "b", "c", "b", "")], ids=["5", "2+2+1"])
def test_hosts_match_one_process(places: tuple[str, ...], sent: list[RoundValues], seen: TrafficCounts) -> None:
    results = run_job(lambda run: train_on_slices(run, 5, lambda *_: None), workers=5, elsewhere=True, hosts=places)
    assert all(result == results[0] for result in results)
    assert results[0] == pytest.approx(train_on_slices(None, 5, lambda *_: None), rel=1e-12, abs=1e-12)
    assert (seen.aggregated_pushes, seen.left) == (NUM_STEPS, 0)
    assert {message.step for message in sent} == {*range(1, NUM_STEPS + 1)}


@pytest.mark.slow
@pytest.mark.sampled
def test_all_hosts_repeat_only_the_chunk_that_one_has_changed(sent: list[RoundValues]) -> None:
    def body(run: Any) -> list[float]:
        def change(net: nn.Sequential, step: int) -> None:
            if run.rank == 2 and step == 3:
                net[2].bias.grad.mul_(3)

        return train_on_slices(run, 3, change)

    multi_host, single_host = run_remote_and_local(body, THREE)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert {(message.step, message.chunk) for message in sent if message.is_repeat} == {(4, 0)}


@pytest.mark.slow
@pytest.mark.sampled
def test_changing_weights_give_the_weighted_mean_and_are_not_guessed_twice(sent: list[RoundValues]) -> None:
    def body(run: Any) -> list[float]:
        net = model()
        sizes = [2] * 6 + [1, 3, 4, 4, 1, 2, 2, 5, 1]
        batches = [data()[start : start + size] for start, size in enumerate(sizes)]
        net, optimizer, loader = run.wrap(net, optim.SGD(net.parameters(), lr=0.1), batches)
        for inputs, targets in loader:
            optimizer.zero_grad()
            (net(inputs) - targets).square().mean().backward()
            optimizer.step()
        return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]

    multi_host, single_host = run_remote_and_local(body, THREE)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert {message.step for message in sent if message.is_repeat} == {3}


SCRIPTS: dict[str, Callable[[Any], list[float]]] = {
    "uneven epochs": train_irregular_steps,
    "not finite": lambda run: train_and_evaluate(run, bad=1),
    "clipped": lambda run: train(run, OPTIMIZER_FACTORIES["momentum"], norm=True, clip=True),
    "skipped after the norm": train_skipping_steps,
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", [THREE, ("", "b", "b", "c")], ids=["3", "1+2+1"])
@pytest.mark.parametrize("script", SCRIPTS)
def test_irregular_scripts_match_single_host(
    script: str, places: tuple[str, ...], sent: list[RoundValues], seen: TrafficCounts
) -> None:
    multi_host, single_host = run_remote_and_local(SCRIPTS[script], places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert sent
    assert not seen.left


@pytest.mark.slow
@pytest.mark.sampled
def test_each_sample_counts_once_per_epoch(sent: list[RoundValues]) -> None:
    assert run_job(count, workers=5, elsewhere=True, hosts=FIVE) == [[float(EPOCHS)] * SAMPLES] * 5
    assert sent


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("cut_round", range(6))
def test_link_that_ends_in_any_round_blocks_nobody_and_hosts_all_reduce_again(
    cut_round: int, sent: list[RoundValues], monkeypatch: pytest.MonkeyPatch, seen: TrafficCounts
) -> None:
    """Three of the five hosts keep all their links, and wait for sums that will not come. In a late round the
    coordinator has the average by then."""
    send = peers.PeerLinks.send_at_once

    def send_or_cut(self: Any, peer: int, message: Any, payload: Any = None) -> None:
        is_due = isinstance(message, RoundValues) and (message.step, message.round) == (2, cut_round)
        if is_due and self.rank == 1:
            self._links[peer].abort("it is cut")
        send(self, peer, message, payload)

    monkeypatch.setattr(peers.PeerLinks, "send_at_once", send_or_cut)
    monkeypatch.setattr(regrouping_rules, "MIN_STABLE_STEPS", 1)
    monkeypatch.setattr(regrouping_rules, "_COST_FACTOR", 0)
    results = run_job(lambda run: train_on_slices(run, 5, lambda *_: None), workers=5, elsewhere=True, hosts=FIVE)
    assert all(result == results[0] for result in results)
    assert results[0] == pytest.approx(train_on_slices(None, 5, lambda *_: None), rel=1e-12, abs=1e-12)
    assert (seen.left, sent[-1].step) == (5, NUM_STEPS)


def test_schedules_are_only_for_large_dense_uncompressed_gradients_of_many_hosts() -> None:
    weight = nn.Parameter(torch.zeros(1000, 100))
    dense = build_layout([("weight", 0, weight)])
    assert scheduled_allreduce.can_schedule(dense, 5, None, Sync())
    assert not scheduled_allreduce.can_schedule(dense, 4, None, Sync())
    assert not scheduled_allreduce.can_schedule(dense, 5, codec_registry.make_codec("int8"), Sync())
    assert not scheduled_allreduce.can_schedule(build_layout([("weight", 0, weight)], {id(weight)}), 5, None, Sync())
    assert not scheduled_allreduce.can_schedule(build_layout([("row", 0, weight[0])]), 5, None, Sync())
