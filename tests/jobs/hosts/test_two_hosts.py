"""Claims about workers of two hosts, several on each. The workers of a host send one average to the other host, and the
parameters are the same bits on both. The oracle is the same job with local workers."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from paceline.errors import ConfigError
from paceline.hosts.allreduce import gradient_buckets, mirror, send_buffer
from paceline.hosts.allreduce.mirror import HostMirror, Undecided
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.network import tensor_inbox
from tests.support.jobs.driver import run_job
from tests.support.jobs.host_traffic import Seen, both
from tests.support.jobs.host_traffic import seen as seen
from tests.support.jobs.remote_training import EPOCHS, MAKES, SAMPLES, count, data, drawn, several, train
from tests.support.jobs.script_habits import (
    CLIPS,
    _clips,
    clipping,
    evaluating,
    leaving_out,
    loading,
)

# Who is where; "" is the coordinator's host.
PLACES = {"2+2": ("", "", "b", "b"), "1+3": ("", "b", "b", "b"), "2+1": ("", "", "b"), "mixed": ("", "b", "", "b")}


@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("make", MAKES.values(), ids=MAKES)
def test_two_hosts_train_as_one_to_the_same_bits(
    make: Callable[[Any], optim.Optimizer], places: tuple[str, ...], seen: Seen
) -> None:
    two, one = both(lambda run: train(run, make), places)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert (seen.as_one, seen.left) == (EPOCHS * SAMPLES // 4 // len(places), 0)


@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("bucket_bytes", [64, gradient_buckets.BUCKET_BYTES])
def test_passes_may_be_uneven_and_gradients_missing_or_changed(
    places: tuple[str, ...], bucket_bytes: int, monkeypatch: pytest.MonkeyPatch, seen: Seen
) -> None:
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", bucket_bytes)
    monkeypatch.setattr(gradient_buckets, "LEAST_BYTES", 0)
    monkeypatch.setattr(send_buffer, "_FIRST_BYTES", 16)
    two, one = both(several, places)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert seen.as_one
    assert not seen.left


def test_who_waits_in_a_mirror_asks_coordinator_when_that_can_answer(
    monkeypatch: pytest.MonkeyPatch, seen: Seen
) -> None:
    """All waits end at once. So the worker would ask whether the others are alive while the coordinator is still busy
    with the round."""
    undecided = 0

    def follow(self: HostMirror, *args: Any) -> None:
        nonlocal undecided
        try:
            before(self, *args)
        except Undecided:
            undecided += 1
            raise

    before = HostMirror.follow
    monkeypatch.setattr(HostMirror, "follow", follow)
    monkeypatch.setattr(mirror, "_LOOK_S", 0.0)
    two, one = both(lambda run: train(run, MAKES["momentum"]), PLACES["1+3"])
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert undecided
    assert not seen.left


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("assign", ["lease", "round_robin"])
@pytest.mark.parametrize("kind", ["plain", "stream"])
def test_each_sample_counts_once_an_epoch(places: tuple[str, ...], assign: str, kind: str) -> None:
    there = run_job(lambda run: count(run, kind), workers=len(places), elsewhere=True, hosts=places, assign=assign)
    assert there == [[float(EPOCHS)] * SAMPLES] * len(places)


@pytest.mark.parametrize("how", [{"norm": True}, {"clip": True}], ids=str)
def test_two_hosts_train_as_one_with_batch_norm_and_with_clipping(how: dict[str, bool], seen: Seen) -> None:
    # Not Adam: a bias before batch norm has a gradient of nothing but rounding, and Adam makes a step of it.
    two, one = both(lambda run: train(run, MAKES["momentum"], **how), PLACES["2+2"])
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert not seen.left
    steps = EPOCHS * SAMPLES // 4 // 4
    assert (seen.as_one, seen.norms, seen.averages) == (steps, steps if "clip" in how else 0, steps)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("bad", [None, 0, 1, 2], ids="worker {}".format)
def test_evaluations_and_gradients_that_are_not_finite(places: tuple[str, ...], bad: int | None, seen: Seen) -> None:
    two, one = both(lambda run: evaluating(run, bad=bad), places)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert seen.as_one
    assert not seen.left


def test_an_average_in_transit_does_not_overwrite_a_gradient_that_is_not_finite(
    monkeypatch: pytest.MonkeyPatch, seen: Seen
) -> None:
    """The first worker of a host has begun to send its gradient when its script makes it infinite."""
    add, finish, put = tensor_inbox.CoalescingSender.add, send_buffer.SendBuffer.finish_average, RemoteOptimizer._put
    is_on, is_made, may_go = threading.Event(), threading.Event(), threading.Event()

    def adds(self: Any, name: str, tensor: Any, start: int, stop: int) -> int:
        is_early = name.startswith("gradient/") and threading.current_thread().name == "paceline-send_buffer"
        if is_early and is_on.is_set() and not is_made.is_set():
            is_made.set()
            assert may_go.wait(20)
        return add(self, name, tensor, start, stop)

    def finishes(self: Any, number: int, weights: Any) -> bool:
        if is_made.is_set():
            may_go.set()
        return finish(self, number, weights)

    def puts(self: Any, some: Any) -> None:
        put(self, some)
        if is_made.is_set():
            may_go.set()

    monkeypatch.setattr(gradient_buckets, "LEAST_BYTES", 0)
    monkeypatch.setattr(tensor_inbox.CoalescingSender, "add", adds)
    monkeypatch.setattr(send_buffer.SendBuffer, "finish_average", finishes)
    monkeypatch.setattr(RemoteOptimizer, "_put", puts)

    def body(run: Any) -> float:
        net = nn.Linear(1, 1, bias=False)
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0))
        net.load_state_dict({"weight": torch.zeros(1, 1)})
        for step in range(3):
            is_bad = (step, run.rank) == (1, 2)
            if is_bad:
                is_on.set()
            optimizer.zero_grad()
            net(torch.full((1, 1), (5.0 if run.rank == 2 else 1.0) * (step + 1))).sum().backward()
            if is_bad:
                assert is_made.wait(20)
                net.weight.grad[0, 0] = torch.inf
            optimizer.step()
        return float(net.weight.detach())

    assert run_job(body, workers=4, elsewhere=True, hosts=PLACES["2+2"]) == [-10.0] * 4
    assert (may_go.is_set(), seen.as_one) == (True, 2)


@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
def test_what_scripts_load_counts_for_all(places: tuple[str, ...], seen: Seen) -> None:
    assert run_job(loading, workers=len(places), elsewhere=True, hosts=places) == [(pytest.approx(6.0), 4.0)] * len(
        places
    )
    assert (seen.as_one, seen.left) == (4, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize("places", [PLACES["2+2"], PLACES["mixed"], PLACES["1+3"]], ids=["2+2", "mixed", "1+3"])
def test_half_precision_is_averaged_too(
    places: tuple[str, ...], clips: bool, dtype: torch.dtype, seen: Seen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", 64)
    monkeypatch.setattr(gradient_buckets, "LEAST_BYTES", 0)

    def body(run: Any) -> list[float]:
        net = drawn(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).to(dtype))
        net, optimizer, loader = run.wrap(net, optim.SGD(net.parameters(), lr=0.1), DataLoader(data(), batch_size=4))
        for _ in range(EPOCHS):
            for inputs, wanted in loader:
                optimizer.zero_grad()
                ((net(inputs.to(dtype)) - wanted.to(dtype)) ** 2).mean().backward()
                if clips:
                    nn.utils.clip_grad_norm_(net.parameters(), 0.5)
                optimizer.step()
        run.barrier()
        return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]

    two, one = both(body, places)
    assert two == pytest.approx(one, rel=0.05, abs=0.02)
    assert (seen.as_one, seen.averages, seen.left) == (EPOCHS * 3, EPOCHS * 3, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("how", "apart"), CLIPS.values(), ids=CLIPS)
def test_a_norm_is_that_of_all_and_the_average_is_clipped(
    how: Callable[..., list[float]], apart: int, seen: Seen
) -> None:
    there = run_job(lambda run: clipping(run, how), workers=4, elsewhere=True, hosts=PLACES["2+2"])
    here = run_job(lambda run: clipping(run, how), workers=4, elsewhere=False)
    assert all(one == there[0] for one in there)
    for found, wanted in zip(there[0], here[0], strict=True):
        assert found == pytest.approx(wanted, rel=1e-12, abs=1e-12)
    assert any(norm > 0.5 for norm in there[0][0])
    assert (seen.as_one, seen.left) == (EPOCHS * 3 - apart, 0)
    assert seen.norms


def test_what_was_sent_for_a_norm_is_not_sent_again(seen: Seen) -> None:
    run_job(lambda run: clipping(run, _clips(lambda rank: 0.5)), workers=4, elsewhere=True, hosts=PLACES["2+2"])
    assert (seen.norms, seen.averages, seen.as_one, seen.alone) == (9, 9, 9, 0)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
def test_the_option_clips_likewise(places: tuple[str, ...], seen: Seen) -> None:
    """The option ``clip`` gives the same result as clipping in the script."""
    two, one = both(several, places, clip=0.2)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert seen.norms
    assert not seen.left
    assert two != pytest.approx(run_job(several, workers=len(places))[0], rel=1e-3)


@pytest.mark.parametrize("bad", [0, 2, 3])
def test_a_norm_leaves_out_gradients_that_are_not_finite(bad: int, seen: Seen) -> None:
    two, one = both(lambda run: evaluating(run, bad=bad), PLACES["2+2"], clip=0.2)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert seen.as_one == seen.norms > 0
    assert not seen.left


@pytest.mark.parametrize("without", range(4))
def test_clipping_on_some_workers_only_is_an_error(without: int) -> None:
    how = _clips(lambda rank: 0.5)
    with pytest.raises(ConfigError, match=rf"called clip_grad_norm_ before optimizer step 1, worker {without} did not"):
        run_job(
            lambda run: clipping(run, (lambda *_: []) if run.rank == without else how),
            workers=4,
            elsewhere=True,
            hosts=PLACES["2+2"],
        )


def test_a_step_may_be_left_out_after_its_norm(seen: Seen) -> None:
    two, one = both(leaving_out, PLACES["2+2"])
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert not seen.left


@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
def test_clipping_after_the_end_hangs_nobody(places: tuple[str, ...]) -> None:
    how = _clips(lambda rank: 0.5)
    two, one = both(lambda run: clipping(run, how)[1], places, steps=2)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)


@pytest.mark.sampled
@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
def test_two_optimizers_are_clipped_by_one_norm(places: tuple[str, ...], seen: Seen) -> None:
    def body(run: Any) -> list[float]:
        net = drawn(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).to(torch.float64))
        first, second = optim.SGD(net[0].parameters(), lr=0.05), optim.Adam(net[2].parameters(), lr=0.01)
        net, first, second, loader = run.wrap(net, first, second, DataLoader(data(), batch_size=4))
        norms = []
        for inputs, wanted in loader:
            net.zero_grad()
            ((net(inputs) - wanted) ** 2).mean().backward()
            norms.append(float(nn.utils.clip_grad_norm_(net.parameters(), 0.5)))
            first.step()
            second.step()
        run.barrier()
        return [*norms, *(value for parameter in net.parameters() for value in parameter.flatten().tolist())]

    two, one = both(body, places)
    assert two == pytest.approx(one, rel=1e-12, abs=1e-12)
    assert seen.as_one == seen.norms == seen.averages > 0
    assert (seen.left, seen.alone) == (0, 0)
