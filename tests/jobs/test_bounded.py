"""Pace bounded (Ho et al. 2013): no worker begins a step while it is more than s steps ahead of the slowest.

A worker's clock is the number of steps that it has finished. Its step number c (from 0) is computed on parameters that
include every worker's steps up to number c-s-1: so at least c-s pushes of each.
"""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import Bounded
from tests.support.jobs.driver import local_runtime
from tests.support.jobs.pacing import PushCounter, StepScheduler, choose_by_indices, on_workers, scheduled, small_parts

SCHEDULE = st.lists(st.integers(0, 11), min_size=1, max_size=30)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.integers(1, 4), st.sampled_from([0, 1, 2, 3]), st.integers(0, 3), st.integers(1, 25), SCHEDULE)
def test_reads_and_clocks_stay_within_staleness_bound(
    workers: int, servers: int, bound: int, samples: int, schedule: list[int]
) -> None:
    turns = StepScheduler(workers, choose_by_indices(schedule))

    def body(run: Any) -> list[int]:
        counts = PushCounter(workers)
        _, loader = run.wrap(counts.optimizer, DataLoader(TensorDataset(torch.arange(float(samples)))))
        run_state, clocks = (
            local_runtime(run).context.run_state,
            local_runtime(run).dist_optimizers[0].memory.worker_clocks,
        )
        with scheduled(run, turns):
            for step, _ in enumerate(loader):
                seen, at = counts.seen, list(clocks)
                behind = [w for w in range(workers) if not run_state.wait_state[w] and not run_state.worker_state[w]]
                assert at[run.rank] == step == seen[run.rank]
                assert all(step - at[w] <= bound for w in behind), (step, at)
                for w in range(workers):
                    assert seen[w] >= min(step - bound, len(range(w, samples, workers))), (step, seen)
                counts.set_gradient(run.rank)
                turns.take(run.rank)
                counts.optimizer.step()
        return counts.seen

    with small_parts(1):
        results = on_workers(body, workers=workers, servers=servers, pace=Bounded(bound))
    assert results == [[len(range(w, samples, workers)) for w in range(workers)]] * workers


@pytest.mark.parametrize("servers", [0, 2])
@pytest.mark.parametrize("bound", [0, 1, 3])
def test_fastest_worker_waits_for_slowest(bound: int, servers: int) -> None:
    """Worker 1 begins its first step only when worker 0 can get no further. By then worker 0 has finished s+1 steps."""
    stuck = threading.Event()

    def body(run: Any) -> list[int]:
        counts = PushCounter(2)
        run.wrap(counts.optimizer)
        run_state, clocks = (
            local_runtime(run).context.run_state,
            local_runtime(run).dist_optimizers[0].memory.worker_clocks,
        )
        found: list[int] = []
        if run.rank == 0:
            wait = run_state.wait_until

            def recording_wait(ask: Any) -> Any:
                if clocks[0] > clocks[1] + bound:
                    found.extend(clocks)
                    stuck.set()
                return wait(ask)

            run_state.wait_until = recording_wait
        else:
            assert stuck.wait(60)
        for _ in range(6):
            counts.set_gradient(run.rank)
            counts.optimizer.step()
        return found[:2]

    assert on_workers(body, servers=servers, pace=Bounded(bound))[0] == [bound + 1, 0]


def test_waiting_worker_resumes_when_bound_is_doubled() -> None:
    """Worker 1 takes its first step only when worker 0 waits for the second time."""
    waits = [threading.Event(), threading.Event()]

    def body(run: Any) -> list[int]:
        counts = PushCounter(2)
        run.wrap(counts.optimizer)
        run_state, clocks = (
            local_runtime(run).context.run_state,
            local_runtime(run).dist_optimizers[0].memory.worker_clocks,
        )
        found: list[int] = []
        if run.rank == 0:
            wait = run_state.wait_until

            def recording_wait(ask: Any) -> Any:
                if len(found) < 2 and clocks[0] > clocks[1] + (2 << len(found)):
                    found.append(clocks[0])
                    waits[len(found) - 1].set()
                return wait(ask)

            run_state.wait_until = recording_wait
        else:
            assert waits[0].wait(60)
            run_state.pace_doublings = 1
            run_state.wake_all_futex_waiters()
            assert waits[1].wait(60)
        for _ in range(8):
            counts.set_gradient(run.rank)
            counts.optimizer.step()
        return found

    assert on_workers(body, pace=Bounded(2))[0] == [3, 5]


@pytest.mark.parametrize("servers", [0, 2])
@pytest.mark.parametrize("bound", [1, 2, 5])
def test_slowest_worker_never_waits(bound: int, servers: int) -> None:
    """Worker 0 takes s steps, then pauses. Worker 1 takes 2s, which is as many as it may, and only then lets worker 0
    continue."""
    stopped, done = threading.Event(), threading.Event()

    def body(run: Any) -> int:
        counts = PushCounter(2)
        run.wrap(counts.optimizer)

        def steps(number: int) -> None:
            for _ in range(number):
                counts.set_gradient(run.rank)
                counts.optimizer.step()

        if run.rank == 0:
            steps(bound)
            stopped.set()
            assert done.wait(60)
            steps(bound)
        else:
            assert stopped.wait(60)
            steps(2 * bound)
            done.set()
        return sum(counts.seen)

    assert max(on_workers(body, servers=servers, pace=Bounded(bound))) == 4 * bound


@pytest.mark.parametrize("servers", [0, 2])
@pytest.mark.parametrize("bound", [0, 2])
@pytest.mark.parametrize("leaves", ["the script", "the pass"])
def test_worker_without_data_does_not_block(leaves: str, bound: int, servers: int) -> None:
    """Worker 1 leaves after one batch, and worker 0 trains on nine. All of them are applied, though its clock is far
    ahead."""
    data = TensorDataset(torch.arange(18.0))

    def body(run: Any) -> list[int]:
        counts = PushCounter(2)
        _, loader = run.wrap(counts.optimizer, DataLoader(data))
        for _ in loader:
            counts.set_gradient(run.rank)
            counts.optimizer.step()
            if run.rank == 1 and leaves == "the script":
                return counts.seen
            if run.rank == 1:
                break
        for _ in loader:
            break
        return counts.seen

    assert on_workers(body, servers=servers, pace=Bounded(bound))[0] == [9, 1]


@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("bound", [0, 1])
def test_steps_of_past_epoch_do_not_block(bound: int, servers: int) -> None:
    """Worker 1 leaves every epoch after one batch of five. When the next epoch begins, both clocks are set to the
    highest."""

    def body(run: Any) -> list[int]:
        counts, begun = PushCounter(2), []
        _, loader = run.wrap(counts.optimizer, DataLoader(TensorDataset(torch.arange(10.0))))
        clocks = local_runtime(run).dist_optimizers[0].memory.worker_clocks
        for _ in range(3):
            for number, _ in enumerate(loader):
                if number == 0:
                    begun.append(clocks[run.rank])
                counts.set_gradient(run.rank)
                counts.optimizer.step()
                if run.rank == 1:
                    break
        return begun

    assert on_workers(body, servers=servers, pace=Bounded(bound)) == [[0, 5, 10]] * 2


@pytest.mark.slow
@settings(max_examples=30)
@given(st.integers(1, 4), st.sampled_from([0, 2]), st.integers(1, 11), SCHEDULE)
def test_zero_bound_finishes_epochs_with_uneven_data(
    workers: int, servers: int, samples: int, schedule: list[int]
) -> None:
    turns = StepScheduler(workers, choose_by_indices(schedule))

    def body(run: Any) -> list[int]:
        counts = PushCounter(workers)
        _, loader = run.wrap(counts.optimizer, DataLoader(TensorDataset(torch.arange(float(samples)))))
        with scheduled(run, turns):
            for _ in range(3):
                for _ in loader:
                    counts.set_gradient(run.rank)
                    turns.take(run.rank)
                    counts.optimizer.step()
        return counts.seen

    results = on_workers(body, workers=workers, servers=servers, pace=Bounded(0))
    assert results == [[3 * len(range(w, samples, workers)) for w in range(workers)]] * workers
