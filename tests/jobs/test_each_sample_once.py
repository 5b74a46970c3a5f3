"""Each sample counts once an epoch, at every pace, assignment, number of workers and servers.

A sample's gradient is one in the place of its number and zero elsewhere, the learning rate is 1 and numbers are
float64. So after E epochs every weight is exactly E if nothing was lost or counted twice, whichever worker trained on
which sample.
"""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn, optim

from paceline.config import ASSIGN_MODES
from paceline.paces import Async, Bounded, Local, Pace, Quorum, Sync
from paceline.protocol.sync_steps import Waiting
from tests.support.jobs.driver import local_runtime, run_job
from tests.support.jobs.sample_counts import EPOCHS, LOADERS, assert_counted, count

Slow = dict[int, int]  # worker -> how many batches of the others' it lets pass before its own


@pytest.mark.slow
@settings(max_examples=30, suppress_health_check=[HealthCheck.too_slow])
@given(
    loader=st.sampled_from(sorted(LOADERS)),
    samples=st.integers(1, 60),
    size=st.integers(1, 7),
    pace=st.sampled_from([Async(), Async(3), Bounded(0), Bounded(2), Quorum(1)]),
    assign=st.sampled_from(ASSIGN_MODES),
    workers=st.integers(1, 4),
    servers=st.integers(0, 3),
)
def test_each_sample_counts_once_per_epoch(
    loader: str, samples: int, size: int, pace: Pace, assign: str, workers: int, servers: int
) -> None:
    body = count(lambda: LOADERS[loader](samples, size), samples)
    assert_counted(run_job(body, workers=workers, servers=servers, pace=pace, assign=assign), EPOCHS)


@pytest.mark.slow
@settings(max_examples=25, suppress_health_check=[HealthCheck.too_slow])
@given(
    loader=st.sampled_from(sorted(LOADERS)),
    samples=st.integers(1, 60),
    size=st.integers(1, 7),
    pace=st.sampled_from([Sync(), Local(1), Local(3), Local(2, outer_momentum=0.5)]),
    assign=st.sampled_from(ASSIGN_MODES),
    workers=st.integers(1, 4),
    servers=st.integers(0, 2),
)
def test_each_sample_is_in_one_sync_step_per_epoch(
    loader: str, samples: int, size: int, pace: Pace, assign: str, workers: int, servers: int
) -> None:
    """A step averages, so the weights cannot count the samples. The test counts the samples of every step that was
    taken."""

    def body(run: Any) -> tuple[list[list[int]], float]:
        weight = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        optimizer, shared = run.wrap(optim.SGD([weight], lr=1.0), LOADERS[loader](samples, size))
        epochs = []
        for _ in range(EPOCHS):
            stepped: list[int] = []
            for batch in shared:
                found = batch[0] if isinstance(batch, list) else batch
                weight.grad = found.mean().reshape(1)
                optimizer.step()
                stepped += [int(number) for number in found.reshape(-1)]
            epochs.append(stepped)
        return epochs, weight.item()

    results = run_job(body, workers=workers, servers=servers, pace=pace, assign=assign)
    for epoch in range(EPOCHS):
        assert sorted(number for epochs, _ in results for number in epochs[epoch]) == list(range(samples))
    assert len({weight for _, weight in results}) == 1


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", [Async(), Bounded(1)], ids=str)
@pytest.mark.parametrize("loader", LOADERS)
@pytest.mark.local_workers  # --data served is for one machine
def test_dispatched_samples_count_once(loader: str, pace: Pace) -> None:
    for assign in ("lease", "round_robin", "hash"):
        body = count(lambda: LOADERS[loader](53, 4), 53)
        assert_counted(run_job(body, workers=3, pace=pace, assign=assign, data="served"), EPOCHS)


@pytest.mark.parametrize("loader", LOADERS)
def test_each_worker_trains_on_all_local_data(loader: str) -> None:
    body = count(lambda: LOADERS[loader](31, 4), 31)
    assert_counted(run_job(body, workers=3, pace=Async(), data="own"), EPOCHS * 3)


@pytest.mark.parametrize("pace", [Async(), Bounded(1)], ids=str)
def test_accumulated_batches_count_once(pace: Pace) -> None:
    body = count(lambda: LOADERS["shuffled"](50, 3), 50, every=4)
    assert_counted(run_job(body, workers=3, pace=pace, assign="lease"), EPOCHS)


@pytest.mark.parametrize("assign", ["lease", "round_robin"])
def test_batches_dropped_by_quorum_are_retried(assign: str) -> None:
    """The gradient is 1 in the places of a batch. The mean of two batches of equal size has 1/2 there. So every sample
    has 1/2 in the end, or 1 if its step had a single push."""
    samples, size = 48, 2
    counted: list[int] = []

    def body(run: Any) -> Any:
        weight = nn.Parameter(torch.zeros(samples, dtype=torch.float64))
        optimizer, loader = run.wrap(optim.SGD([weight], lr=1.0), LOADERS["in order"](samples, size))
        for (batch,) in loader:
            weight.grad = torch.zeros_like(weight)
            weight.grad[batch.long()] = -1.0
            optimizer.step()
        counted.append(run.worker.runtime.step_number)
        return weight.detach().clone()

    weights = run_job(body, workers=3, pace=Quorum(2), assign=assign)
    assert all(torch.equal(weight, weights[0]) for weight in weights)
    assert set(weights[0].tolist()) <= {0.5, 1.0}
    alone = int((weights[0] == 1.0).sum()) // size  # batches in steps of one push
    assert len(set(counted)) == 1
    assert counted[0] == alone + (samples // size - alone) // 2


@pytest.mark.parametrize("pace", [Async(), Bounded(1)], ids=str)
def test_evaluation_acquires_no_leases(pace: Pace) -> None:
    """Each worker evaluates its part of the training data within an epoch and after it; worker 0 also evaluates
    alone."""
    samples = 40
    evaluated: list[int] = []

    def body(run: Any) -> torch.Tensor:
        weight = nn.Parameter(torch.zeros(samples, dtype=torch.float64))
        optimizer, loader = run.wrap(optim.SGD([weight], lr=1.0), LOADERS["shuffled"](samples, 3))
        other = run.wrap(LOADERS["in order"](samples, 3))
        for _ in range(EPOCHS):
            for number, (batch,) in enumerate(loader):
                weight.grad = torch.zeros_like(weight)
                weight.grad[batch.long()] = -1.0
                optimizer.step()
                if number == 1 and run.is_main:
                    with torch.no_grad():
                        evaluated.append(sum(len(found) for (found,) in other))
            with torch.no_grad():
                evaluated.append(sum(len(found) for (found,) in loader))
        return weight.detach().clone()

    assert_counted(run_job(body, workers=3, pace=pace, assign="lease"), EPOCHS)
    assert sum(evaluated) >= EPOCHS * samples


def test_epoch_without_step_releases_batches() -> None:
    samples = 30

    def body(run: Any) -> torch.Tensor:
        weight = nn.Parameter(torch.zeros(samples, dtype=torch.float64))
        optimizer, loader = run.wrap(optim.SGD([weight], lr=1.0), LOADERS["in order"](samples, 2))
        if run.is_main:  # the mean of the data, say
            sum(float(batch.sum()) for (batch,) in loader)
        for (batch,) in loader:
            weight.grad = torch.zeros_like(weight)
            weight.grad[batch.long()] = -1.0
            optimizer.step()
        return weight.detach().clone()

    assert_counted(run_job(body, workers=2, pace=Async()), 1)


def test_worker_without_batches_waits_while_others_train() -> None:
    """It waits although it has read the loader without a step before, and has not trained on it itself."""
    samples = 30
    may_read, has_read = threading.Event(), threading.Event()

    def body(run: Any) -> torch.Tensor:
        weight = nn.Parameter(torch.zeros(samples, dtype=torch.float64))
        optimizer, loader = run.wrap(optim.SGD([weight], lr=1.0), LOADERS["in order"](samples, 2))
        context = local_runtime(run).context
        if run.is_main:
            sum(float(batch.sum()) for (batch,) in loader)
            context.notify_waiters()
            may_read.wait()
        else:
            context.run_state.wait_until(
                lambda: None if context.run_state.loader_evaluated[0] else Waiting(0, "it reads the loader")
            )
        for number, (batch,) in enumerate(loader, 1):
            weight.grad = torch.zeros_like(weight)
            weight.grad[batch.long()] = -1.0
            if number == samples // 2:  # all but this one count
                may_read.set()
                context.run_state.wait_until(
                    lambda: (
                        None if context.run_state.wait_state[0] or has_read.is_set() else Waiting(0, "it is to look")
                    )
                )
            optimizer.step()
        found = weight.detach().clone()
        if run.is_main:
            has_read.set()
            context.notify_waiters()
        return found

    assert_counted(run_job(body, workers=2, pace=Async(), assign="lease"), 1)
