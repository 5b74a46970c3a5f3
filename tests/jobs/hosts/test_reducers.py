"""Claims about three hosts and more, with a worker on each. Each host averages a share of all gradients, and the
parameters are the same bits on all hosts. The oracle is the same job with local workers."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim

from paceline.errors import ConfigError
from paceline.hosts.allreduce import dense_buffers, gradient_buckets, peers, reducers
from paceline.hosts.proxy.gradient_route_proxy import GradientRoute
from paceline.hosts.remote.host_aggregation import HostAggregator
from paceline.protocol.hosts import reduce_scatter
from tests.support.jobs.driver import run_job
from tests.support.jobs.host_traffic import TrafficCounts, message_types, run_remote_and_local
from tests.support.jobs.host_traffic import averaging as averaging
from tests.support.jobs.host_traffic import seen as seen
from tests.support.jobs.remote_training import (
    EPOCHS,
    OPTIMIZER_FACTORIES,
    SAMPLES,
    count,
    train,
    train_alternating_tables,
    train_irregular_steps,
    with_fixed_weights,
)
from tests.support.jobs.training_loops import (
    CLIPPING_STYLES,
    load_weights_and_step,
    train_and_evaluate,
    train_skipping_steps,
    train_with_clipping,
)

PLACEMENTS = {"3": ("", "b", "c"), "4": ("", "b", "c", "d")}
# Hosts with several workers, which are averaged there first.
SEVERAL = {"2+2+1": ("", "b", "c", "b", ""), "1+2+1": ("", "b", "b", "c"), "2+2+2": ("", "", "b", "b", "c", "c")}
ONE_OF_THEM = [
    pytest.param(places, id=name, marks=[] if name in ("3", "2+2+1") else pytest.mark.long)
    for name, places in (PLACEMENTS | SEVERAL).items()
]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACEMENTS.values(), ids=PLACEMENTS)
@pytest.mark.parametrize("make", OPTIMIZER_FACTORIES.values(), ids=OPTIMIZER_FACTORIES)
def test_reducers_match_single_host(
    make: Callable[[Any], optim.Optimizer], places: tuple[str, ...], seen: TrafficCounts
) -> None:
    multi_host, single_host = run_remote_and_local(lambda run: train(run, make), places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert (seen.aggregated_pushes, seen.left) == (EPOCHS * -(-SAMPLES // 4 // len(places)), 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", SEVERAL.values(), ids=SEVERAL)
def test_gradients_are_averaged_within_host_first(places: tuple[str, ...], seen: TrafficCounts) -> None:
    multi_host, single_host = run_remote_and_local(lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    # Of 12 batches five workers have two, and two of them a third, alone; nor is the step after that one.
    rounds = EPOCHS * (SAMPLES // 4 // len(places)) - (EPOCHS - 1 if len(places) == 5 else 0)
    assert (seen.aggregated_pushes, seen.left) == (rounds, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", ONE_OF_THEM)
@pytest.mark.parametrize("bytes_", [(64, 128), (gradient_buckets.BUCKET_BYTES, dense_buffers.MAX_SHARD_BYTES)])
def test_uneven_epochs_and_missing_or_modified_gradients_work(
    places: tuple[str, ...], bytes_: tuple[int, int], monkeypatch: pytest.MonkeyPatch, seen: TrafficCounts
) -> None:
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", bytes_[0])
    monkeypatch.setattr(gradient_buckets, "MIN_OVERLAP_BYTES", 0)
    monkeypatch.setattr(dense_buffers, "MAX_SHARD_BYTES", bytes_[1])
    multi_host, single_host = run_remote_and_local(train_irregular_steps, places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert seen.aggregated_pushes
    assert not seen.left


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", ONE_OF_THEM)
@pytest.mark.parametrize("bad", [None, 0, 1, 2])
def test_evaluations_and_nonfinite_gradients_work(
    places: tuple[str, ...], bad: int | None, seen: TrafficCounts
) -> None:
    multi_host, single_host = run_remote_and_local(lambda run: train_and_evaluate(run, bad=bad), places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert seen.aggregated_pushes
    assert not seen.left


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", ONE_OF_THEM)
@pytest.mark.parametrize("assign", ["lease", "round_robin"])
def test_each_sample_counts_once_per_epoch(places: tuple[str, ...], assign: str) -> None:
    there = run_job(lambda run: count(run, "plain"), workers=len(places), elsewhere=True, hosts=places, assign=assign)
    assert there == [[float(EPOCHS)] * SAMPLES] * len(places)


@pytest.mark.slow
@pytest.mark.parametrize("how", [{"norm": True}, {"clip": True}], ids=str)
def test_batch_norm_and_clipping_match_single_host(how: dict[str, bool], seen: TrafficCounts) -> None:
    multi_host, single_host = run_remote_and_local(
        lambda run: train(run, OPTIMIZER_FACTORIES["momentum"], **how), PLACEMENTS["4"]
    )
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert (seen.norms > 0, seen.left) == ("clip" in how, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "sparse"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_16_bit_gradients_are_summed_in_float32(dtype: torch.dtype, sparse: bool, seen: TrafficCounts) -> None:
    """A sum in 16 bits would lose both small gradients."""
    small = torch.finfo(dtype).eps / 2

    def body(run: Any) -> list[float]:
        table = nn.Embedding(4, 2, sparse=sparse, dtype=dtype)
        nn.init.zeros_(table.weight)
        table, optimizer = run.wrap(table, optim.SGD(table.parameters(), lr=1.0))
        (table(torch.tensor([1])) * (small if run.rank else 1.0) * 3).sum().backward()
        optimizer.step()
        return table.weight[:, 0].tolist()

    assert run_remote_and_local(body, PLACEMENTS["3"]) == ([0, -1 - 2 * small, 0, 0],) * 2
    assert seen.aggregated_pushes == 1


COMMON_CLIPPING_STYLES = ("by norm", "by its own means", "in several calls", "one drops one after it")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "name",
    [
        name if name in COMMON_CLIPPING_STYLES else pytest.param(name, marks=pytest.mark.long)
        for name in CLIPPING_STYLES
    ],
)
def test_norm_is_global_and_average_is_clipped(name: str, seen: TrafficCounts) -> None:
    how, is_allreduced = CLIPPING_STYLES[name]
    there = run_job(lambda run: train_with_clipping(run, how), workers=4, elsewhere=True, hosts=PLACEMENTS["4"])
    here = run_job(lambda run: train_with_clipping(run, how), workers=4, elsewhere=False)
    assert all(result == there[0] for result in there)
    for found, wanted in zip(there[0], here[0], strict=True):
        assert found == pytest.approx(wanted, rel=1e-12, abs=1e-12)
    assert any(norm > 0.5 for norm in there[0][0])
    assert (seen.aggregated_pushes, seen.left) == (9 if is_allreduced else 0, 0)
    assert seen.norms


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", ONE_OF_THEM)
def test_clip_option_uses_same_norm(places: tuple[str, ...], seen: TrafficCounts) -> None:
    multi_host, single_host = run_remote_and_local(train_irregular_steps, places, clip=0.2)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert seen.norms
    assert not seen.left


@pytest.mark.slow
@pytest.mark.parametrize("bad", [0, pytest.param(2, marks=pytest.mark.long)])
def test_norm_excludes_nonfinite_gradients(bad: int, seen: TrafficCounts) -> None:
    multi_host, single_host = run_remote_and_local(
        lambda run: train_and_evaluate(run, bad=bad), PLACEMENTS["3"], clip=0.2
    )
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert seen.aggregated_pushes == seen.norms > 0
    assert not seen.left


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", [PLACEMENTS["3"], ("", "", "b", "b")], ids=["3", "2+2"])
def test_densely_sent_table_is_clipped(places: tuple[str, ...], seen: TrafficCounts) -> None:
    """With momentum each value of a table changes in each step: its gradient is sparse, and brought as a dense one."""

    def body(run: Any) -> list[float]:
        table = with_fixed_weights(nn.Embedding(20, 3, sparse=True, dtype=torch.float64))
        table, optimizer = run.wrap(table, optim.SGD(table.parameters(), lr=0.1, momentum=0.9))
        for step in range(4):
            optimizer.zero_grad()
            table(torch.arange(step, step + 4) * (run.rank + 1) % 20).pow(2).sum().backward()
            if step % 2:
                nn.utils.clip_grad_norm_(table.parameters(), 0.5)
            optimizer.step()
        return list(table.weight.flatten().tolist())

    multi_host, single_host = run_remote_and_local(body, places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert (seen.aggregated_pushes, seen.norms, seen.left) == (4, 2, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("without", [0, 1])
def test_clipping_on_only_some_workers_raises(without: int) -> None:
    how = CLIPPING_STYLES["by norm"][0]
    with pytest.raises(ConfigError, match=rf"called clip_grad_norm_ before optimizer step 1, worker {without} did not"):
        run_job(
            lambda run: train_with_clipping(run, (lambda *_: []) if run.rank == without else how),
            workers=3,
            elsewhere=True,
            hosts=PLACEMENTS["3"],
        )


@pytest.mark.slow
def test_step_can_be_skipped_after_norm(seen: TrafficCounts) -> None:
    multi_host, single_host = run_remote_and_local(train_skipping_steps, PLACEMENTS["3"])
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert not seen.left


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", ONE_OF_THEM)
def test_state_loaded_by_scripts_reaches_all(places: tuple[str, ...], seen: TrafficCounts) -> None:
    assert run_job(load_weights_and_step, workers=len(places), elsewhere=True, hosts=places) == [
        (pytest.approx(6.0), 4.0)
    ] * len(places)
    assert (seen.aggregated_pushes, seen.left) == (4, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", [PLACEMENTS["3"], SEVERAL["1+2+1"], ("", "b", "b")], ids=["3", "1+2+1", "1+2"])
@pytest.mark.parametrize("loads", [0, 1])
def test_state_loaded_by_one_worker_reaches_all(loads: int, places: tuple[str, ...]) -> None:
    def body(run: Any) -> list[float]:
        net = nn.Linear(2, 1, bias=False)
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0))
        seen = []
        for step in range(5):
            if step == 2 and run.rank == loads:
                net.load_state_dict({"weight": torch.full((1, 2), 30.0)})
            net.weight.grad = torch.ones_like(net.weight)
            optimizer.step()
            seen.append(float(net.weight.detach().sum()))
        return seen[2:]

    assert run_job(body, workers=len(places), elsewhere=True, hosts=places) == [[58.0, 56.0, 54.0]] * len(places)


@pytest.mark.parametrize(
    "places", [("", "b"), PLACEMENTS["3"], SEVERAL["1+2+1"], ("", "b", "b")], ids=["2", "3", "1+2+1", "1+2"]
)
@pytest.mark.parametrize("lr_change_step", [2, 0])
def test_learning_rate_set_in_step_of_load_reaches_all(lr_change_step: int, places: tuple[str, ...]) -> None:
    """After ``load_state_dict`` on worker 0, the other hosts get parameters instead of that step's command."""
    all_in_step = threading.Barrier(len(places), timeout=60)

    def body(run: Any) -> float:
        net = nn.Linear(1, 1, bias=False)
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0))
        for step in range(lr_change_step + 4):
            if step == lr_change_step:
                optimizer.param_groups[0]["lr"] = 0.5
                all_in_step.wait()
                if run.rank == 0:
                    net.load_state_dict({"weight": torch.full((1, 1), 30.0)})
            net.weight.grad = torch.ones_like(net.weight)
            optimizer.step()
        return float(net.weight.detach())

    assert run_job(body, workers=len(places), elsewhere=True, hosts=places) == [28.0] * len(places)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", [PLACEMENTS["3"], SEVERAL["1+2+1"]], ids=["3", "1+2+1"])
def test_rows_of_earlier_step_do_not_count_again(places: tuple[str, ...]) -> None:
    multi_host, single_host = run_remote_and_local(train_alternating_tables, places)
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("rank", [1, pytest.param(2, marks=pytest.mark.long)])  # who has connected tries again for long
@pytest.mark.parametrize("kind", ["GradientShard", "AveragedShard", "GradientsSent", "AveragesSent"])
def test_broken_link_falls_back_to_star(
    rank: int, kind: str, monkeypatch: pytest.MonkeyPatch, seen: TrafficCounts
) -> None:
    """The link ends in the middle of a step, as something is sent over it: the coordinator may have the averages when
    one host lacks them. From then on hosts exchange gradients through the coordinator."""
    send, sent = peers.PeerLinks.send, 0

    def send_or_end(self: Any, other: int, message: Any, payload: Any = None) -> None:
        nonlocal sent
        if (self.rank, other) == (rank, 3 - rank) and kind in message_types(message):
            sent += 1
            if sent == 4:
                self._links[other].abort("it is cut")
        send(self, other, message, payload)

    monkeypatch.setattr(reducers, "MAX_ALL_GATHER_BYTES", 0 if kind.startswith("Average") else 2**15)
    monkeypatch.setattr(peers.PeerLinks, "send", send_or_end)
    monkeypatch.setattr(reduce_scatter, "_SHARD_ALIGNMENT", 1)
    multi_host, single_host = run_remote_and_local(lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), PLACEMENTS["3"])
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert seen.aggregated_pushes
    assert seen.left == 3


@pytest.mark.slow
def test_worker_that_exits_first_is_not_reported_lost(monkeypatch: pytest.MonkeyPatch, seen: TrafficCounts) -> None:
    """Worker 2 has left already when worker 1 checks, after its last step, whether it still reaches all others."""
    check, changed, has_left, steps, num_checks = (
        HostAggregator.leave_allreduce_if_failed,
        reducers.InterHostAllReduce.on_link_closed,
        threading.Event(),
        4,
        0,
    )

    def look(self: Any, dist_optimizer: Any, *, finished: bool) -> None:
        nonlocal num_checks
        if dist_optimizer.sender.is_in_allreduce and self.rank == 1:
            num_checks += 1
            assert num_checks < steps or has_left.wait(20)
        check(self, dist_optimizer, finished=finished)

    def change(self: Any) -> None:
        if self._rank == 1:
            has_left.set()
        changed(self)

    monkeypatch.setattr(HostAggregator, "leave_allreduce_if_failed", look)
    monkeypatch.setattr(reducers.InterHostAllReduce, "on_link_closed", change)

    def body(run: Any) -> float:
        net = nn.Linear(1, 1, bias=False)
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0))
        net.load_state_dict({"weight": torch.zeros(1, 1)})
        for _ in range(steps):
            net.weight.grad = torch.ones_like(net.weight)
            optimizer.step()
        return float(net.weight.detach())

    assert run_job(body, workers=3, elsewhere=True, hosts=PLACEMENTS["3"]) == [-steps] * 3
    assert (seen.aggregated_pushes, seen.left, num_checks) == (steps, 0, steps)


@pytest.mark.slow
def test_unreachable_host_causes_fallback_to_coordinator(monkeypatch: pytest.MonkeyPatch, seen: TrafficCounts) -> None:
    """This holds even if that host has left again before the others check: they do not wait for a link that has
    ended."""
    meet, stop, are_all, has_left = (
        peers.PeerLinks.wait_for_links,
        peers.PeerLinks.close_links,
        peers.PeerLinks.are_all_connected,
        threading.Event(),
    )

    def stopped(self: Any) -> None:
        stop(self)
        if self.rank == 1:
            has_left.set()

    def check_after_exit(self: Any) -> bool:
        assert self.rank == 1 or has_left.wait(20)
        return bool(are_all.fget(self))

    monkeypatch.setattr(peers.PeerLinks, "wait_for_links", lambda self: meet(self) and self.rank != 1)
    monkeypatch.setattr(peers.PeerLinks, "close_links", stopped)
    monkeypatch.setattr(peers.PeerLinks, "are_all_connected", property(check_after_exit))
    monkeypatch.setattr(peers, "_CONNECT_TIMEOUT_S", 1000.0)
    multi_host, single_host = run_remote_and_local(lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), PLACEMENTS["3"])
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
    assert seen.aggregated_pushes == 0


@pytest.mark.slow
def test_gradients_count_after_fallback_before_first_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Worker 0 hears that another host is not in the average just before it maps the coordinator's memory."""
    is_whole = GradientRoute.is_group_intact.fget
    monkeypatch.setattr(
        GradientRoute, "is_group_intact", property(lambda self: None if is_whole(self) is None else False)
    )
    multi_host, single_host = run_remote_and_local(lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), PLACEMENTS["3"])
    assert multi_host == pytest.approx(single_host, rel=1e-12, abs=1e-12)
