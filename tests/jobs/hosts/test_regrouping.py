"""Hosts form a new all-reduce after a link has ended. The oracle is the same job on one host."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from paceline.hosts.allreduce import gradient_buckets, peers
from paceline.hosts.remote.host_aggregation import HostAggregator
from paceline.hosts.remote.regrouping import AllReduceGroups
from paceline.hosts.remote.remote_runtime import RemoteRuntime
from paceline.network import block_checksums
from paceline.protocol.hosts import regrouping_rules
from tests.support.jobs.driver import run_job
from tests.support.jobs.host_traffic import TrafficCounts, run_remote_and_local
from tests.support.jobs.host_traffic import averaging as averaging
from tests.support.jobs.host_traffic import seen as seen
from tests.support.jobs.remote_training import data, model, with_fixed_weights

PLACEMENTS = {"3": ("", "b", "c"), "2+2+1": ("", "b", "c", "b", ""), "1+2+1": ("", "b", "b", "c")}
NUM_EPOCHS = 4


@pytest.fixture(autouse=True)
def joins(monkeypatch: pytest.MonkeyPatch) -> Counter[bool]:
    """Makes workers connect again soon. Counts the attempts that have succeeded, and those that have failed."""
    outcomes, join = Counter[bool](), HostAggregator.join_new_group

    def counting_join(self: Any, optimizer: Any) -> bool:
        outcomes[has_joined := join(self, optimizer)] += 1
        return has_joined

    monkeypatch.setattr(HostAggregator, "join_new_group", counting_join)
    monkeypatch.setattr(regrouping_rules, "MIN_STABLE_STEPS", 1)
    monkeypatch.setattr(regrouping_rules, "_COST_FACTOR", 0)
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", 128)
    monkeypatch.setattr(gradient_buckets, "MIN_OVERLAP_BYTES", 0)
    monkeypatch.setattr(block_checksums, "MIN_BLOCK_BYTES", 128)
    return outcomes


def cut_link_of_first_host(run: Any) -> None:
    runtime = run.worker.runtime
    if (
        run.rank == 0
        and isinstance(runtime, RemoteRuntime)
        and (links := runtime.state.groups[0]._peer_links) is not None
    ):
        links._links[1].abort("it is cut")


def train_with_cuts(run: Any, *, clips: bool = False, has_table: bool = False, cut_steps=(2, 11)) -> list[float]:
    net, table = model(), with_fixed_weights(nn.Embedding(9, 6, sparse=True, dtype=torch.float64))
    modules = nn.ModuleList([net, table])
    optimizers = [optim.Adam(net.parameters(), lr=0.01), *[optim.Adagrad(table.parameters(), lr=0.1)] * has_table]
    schedule = optim.lr_scheduler.StepLR(optimizers[0], 3, 0.9)
    _, loader, schedule, *optimizers = run.wrap(modules, DataLoader(data(), batch_size=2), schedule, *optimizers)
    for _ in range(NUM_EPOCHS):
        for inputs, targets in loader:
            modules.zero_grad()
            rows = table((inputs[:, 0].abs() * 100).long() % 9) if has_table else 0
            (net(inputs + rows) - targets).square().mean().backward()
            if clips:
                nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            for optimizer in optimizers:
                optimizer.step()
            schedule.step()
            if run.step in cut_steps:
                cut_link_of_first_host(run)
    return [value for tensor in modules.state_dict().values() for value in tensor.flatten().tolist()]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACEMENTS.values(), ids=PLACEMENTS)
@pytest.mark.parametrize("options", [{}, {"clips": True}, {"has_table": True}], ids=str)
def test_new_groups_match_single_host(places: tuple[str, ...], options: dict[str, bool], joins: Counter[bool]) -> None:
    multi_host, single_host = run_remote_and_local(lambda run: train_with_cuts(run, **options), places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert (joins[True] >= 2 * len(places), joins[False]) == (True, 0)


@pytest.mark.slow
def test_sparse_gradient_of_worker_outside_group_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The last worker has no batch in an epoch's last step, so a group that forms there lacks it."""
    group_sizes, join = set[int](), AllReduceGroups.join
    monkeypatch.setattr(AllReduceGroups, "join", lambda *args: group_sizes.add(len(args[2])) or join(*args))

    def body(run: Any) -> list[float]:
        table = with_fixed_weights(nn.Embedding(17, 1, sparse=True, dtype=torch.float64))
        _, optimizer, loader = run.wrap(table, optim.SGD(table.parameters(), lr=0.1), DataLoader(range(17)))
        for epoch in range(10):
            for index, rows in enumerate(loader):
                optimizer.zero_grad()
                table(rows).sum().backward()
                optimizer.step()
                if 2 * index == epoch:
                    cut_link_of_first_host(run)
        return table.weight.flatten().tolist()

    multi_host, single_host = run_remote_and_local(body, PLACEMENTS["3"])
    assert 2 in group_sizes
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)


@pytest.mark.slow
def test_most_steps_after_a_cut_are_all_reduced(seen: TrafficCounts) -> None:
    run_remote_and_local(lambda run: train_with_cuts(run, cut_steps=[2]), PLACEMENTS["3"])
    assert seen.left == 3
    assert seen.aggregated_pushes >= NUM_EPOCHS * 8 - 6


@pytest.mark.slow
def test_compressed_gradients_keep_hosts_equal(joins: Counter[bool], monkeypatch: pytest.MonkeyPatch) -> None:
    def body(run: Any) -> list[float]:
        net = with_fixed_weights(nn.Linear(128, 128))
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=0.01))
        for step in range(20):
            optimizer.zero_grad()
            net(torch.full((128,), run.rank / 10)).square().mean().backward()
            optimizer.step()
            if step in (2, 9):
                cut_link_of_first_host(run)
        run.barrier()
        return net.bias.tolist()

    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", 1 << 20)
    compressed = run_job(body, workers=3, elsewhere=True, hosts=PLACEMENTS["3"], codec="int8")
    assert compressed[0] == compressed[1] == compressed[2]
    assert compressed[0] == pytest.approx(run_job(body, workers=3, elsewhere=False)[0], abs=1e-3)
    assert joins[True] == 6


@pytest.mark.slow
def test_training_continues_if_a_host_cannot_connect_again(
    joins: Counter[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = peers.PeerLinks.wait_for_links

    def fails_on_one_host(self: Any) -> bool:
        return connect(self) and not (self.rank == 2 and self._topology.connect_timeout_s)

    monkeypatch.setattr(peers.PeerLinks, "wait_for_links", fails_on_one_host)
    multi_host, single_host = run_remote_and_local(train_with_cuts, PLACEMENTS["3"])
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert joins[False]


def test_offer_holds_for_one_step() -> None:
    assert regrouping_rules.can_form_group(5, [0, 1], [regrouping_rules.encode_offer(5, key) for key in (1, 2)])
    assert not regrouping_rules.can_form_group(5, [0, 1], [regrouping_rules.encode_offer(6, key) for key in (1, 2)])
