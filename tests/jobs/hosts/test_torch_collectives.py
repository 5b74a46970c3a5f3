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
from tests.support.jobs.host_traffic import Seen, both
from tests.support.jobs.host_traffic import seen as seen
from tests.support.jobs.remote_training import MAKES, train


class TorchReduce:
    """Averages dense gradients with gloo on loopback. Made and used like ``Reducers``."""

    store: distributed.Store
    rounds = 0  # that the first host has averaged

    def __init__(self, index: int, peers: Any, table: Any, buckets: Any, averages: Any, hosts: Any, *_: Any, **__: Any):
        leads = sorted([peers.rank, *peers.others])
        options = distributed.ProcessGroupGloo._Options()
        options._devices = [distributed.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(seconds=60)
        store = distributed.PrefixStore(f"{index}", self.store)
        self._group = distributed.ProcessGroupGloo(store, leads.index(peers.rank), len(leads), options)
        self._vectors, self._averages, self._own_workers = list(table.dense_sizes), averages, hosts[peers.rank]
        self.workers: Sequence[int] = sorted(worker for lead in leads for worker in hosts[lead])
        self.is_on = self.has_ended = False
        self._finished = 0

    def use(self, own: Mapping[str, torch.Tensor], own_rows: Any, to: Any) -> None:
        self._own, self._to = own, to

    def begin_average(self, number: int, *, is_on: bool) -> None:
        self.is_on = is_on

    def reduce(self, buckets: Iterable[int], *, is_all: bool = False) -> None:
        """Does nothing yet: a collective must begin in the same order on all hosts."""

    def finish_average(self, number: int, weights: Mapping[int, float]) -> bool:
        if not weights or number == self._finished:
            return bool(weights)
        share = sum(weights[worker] for worker in self._own_workers) / sum(weights.values())
        for vector in self._vectors:
            average = self._own[vector] * share
            self._group.allreduce([average]).wait()
            for slot in (self._averages, self._to):
                if slot is not None:
                    slot.gradient[vector].copy_(average)
        self._finished = number
        TorchReduce.rounds += 0 in self._own_workers
        return True

    def off(self) -> None: ...

    def flush(self) -> None: ...

    def stop(self) -> None:
        self.is_on, self.has_ended = False, True


@pytest.mark.parametrize("places", [("", "b", "c"), ("", "b", "", "b", "c", "c")], ids=["3", "2+2+2"])
def test_gloo_averages_like_the_reducers(places: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, seen: Seen) -> None:
    made: type[AllReduce] = TorchReduce
    monkeypatch.setattr(host_aggregation, "Reducers", made)
    monkeypatch.setattr(reducers, "FOR_ALL_BYTES", 0)  # all hosts are asked for the average at once
    monkeypatch.setattr(TorchReduce, "store", distributed.HashStore(), raising=False)
    monkeypatch.setattr(TorchReduce, "rounds", 0)
    apart, one = both(lambda run: train(run, MAKES["adam"]), places)
    assert apart == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert TorchReduce.rounds == seen.as_one > 0
    assert not seen.left
