"""torch's collectives can average the gradients of several hosts in place of paceline's reducers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import pytest
import torch
from torch import distributed

from paceline.hosts.allreduce import reducers
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.remote import host_aggregation
from tests.support.jobs.host_traffic import TrafficCounts, run_remote_and_local
from tests.support.jobs.host_traffic import seen as seen
from tests.support.jobs.remote_training import OPTIMIZER_FACTORIES, train


class TorchReduce:
    """Averages dense gradients with gloo on loopback. Made and used like ``InterHostAllReduce``."""

    store: distributed.Store
    rounds = 0  # that the first host has averaged

    def __init__(self, index: int, peers: Any, table: Any, buckets: Any, averages: Any, hosts: Any, *_: Any, **__: Any):
        leads = sorted([peers.rank, *peers.peer_ranks])
        options = distributed.ProcessGroupGloo._Options()
        options._devices = [distributed.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(seconds=60)
        store = distributed.PrefixStore(f"{index}", self.store)
        self._group = distributed.ProcessGroupGloo(store, leads.index(peers.rank), len(leads), options)
        self._vectors, self._averages, self._own_workers = list(table.dense_vector_sizes), averages, hosts[peers.rank]
        self.workers: Sequence[int] = sorted(worker for lead in leads for worker in hosts[lead])
        self.is_enabled = self.has_ended = False
        self._finished = 0

    def bind_gradients(self, own: Mapping[str, torch.Tensor], own_rows: Any, to: Any) -> None:
        self._own, self._to = own, to

    def start_average(self, step: int, *, is_enabled: bool) -> None:
        self.is_enabled = is_enabled

    def reduce_buckets(self, buckets: Iterable[int], *, is_final: bool = False) -> None:
        """Does nothing yet: a collective must begin in the same order on all hosts."""

    def finish_average(self, step: int, weights: Mapping[int, float]) -> bool:
        if not weights or step == self._finished:
            return bool(weights)
        share = sum(weights[worker] for worker in self._own_workers) / sum(weights.values())
        for vector in self._vectors:
            average = self._own[vector] * share
            self._group.allreduce([average]).wait()
            for slot in (self._averages, self._to):
                if slot is not None:
                    slot.gradient[vector].copy_(average)
        self._finished = step
        TorchReduce.rounds += 0 in self._own_workers
        return True

    def cancel_step(self) -> None: ...

    def flush(self) -> None: ...

    def stop(self) -> None:
        self.is_enabled, self.has_ended = False, True


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", [("", "b", "c"), ("", "b", "", "b", "c", "c")], ids=["3", "2+2+2"])
def test_gloo_matches_reducers(places: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, seen: TrafficCounts) -> None:
    made: type[AllReduce] = TorchReduce
    monkeypatch.setattr(host_aggregation, "InterHostAllReduce", made)
    monkeypatch.setattr(reducers, "MAX_ALL_GATHER_BYTES", 0)  # all hosts are asked for the average at once
    monkeypatch.setattr(TorchReduce, "store", distributed.HashStore(), raising=False)
    monkeypatch.setattr(TorchReduce, "rounds", 0)
    apart, one = run_remote_and_local(lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), places)
    assert apart == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert TorchReduce.rounds == seen.aggregated_pushes > 0
    assert not seen.left
