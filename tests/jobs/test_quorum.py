"""Pace quorum: the first k pushes close a step, and the other workers continue with its result."""

from __future__ import annotations

import copy
import threading
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import Quorum, Sync
from paceline.protocol.update_log import LogEntry
from tests.support.jobs.driver import local_runtime
from tests.support.jobs.pacing import (
    CASES,
    OPTIMIZERS,
    PushCounter,
    StepScheduler,
    assert_close,
    assert_same_bits,
    choose_by_indices,
    gradient,
    in_order,
    make_batches,
    make_data,
    make_model,
    on_workers,
    parameters,
    record_log_entries,
    record_push_outcomes,
    scheduled,
    small_parts,
    train,
    train_single_process,
)

BATCH = 4


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize(("name", "servers"), CASES)
def test_full_quorum_matches_sync_bitwise(name: str, servers: int, workers: int) -> None:
    """This includes a short batch, and rounds in which some workers have no data left."""
    body = train(make_model(), OPTIMIZERS[name], make_data(BATCH * (2 * workers + 1) + 3), batch=BATCH, epochs=2)
    together = on_workers(body, workers=workers, servers=servers, pace=Sync())
    with small_parts():
        actual = on_workers(body, workers=workers, servers=servers, pace=Quorum(workers))
    for result in actual:
        assert_same_bits(result, together[0])


@pytest.mark.parametrize(("name", "servers"), CASES)
def test_single_worker_matches_plain_loop_bitwise(name: str, servers: int) -> None:
    model, data = make_model(), make_data(BATCH * 5 + 2)
    alone = train_single_process(model, OPTIMIZERS[name], make_batches(data, BATCH), epochs=2)
    body = train(model, OPTIMIZERS[name], data, batch=BATCH, epochs=2)
    assert_same_bits(on_workers(body, workers=1, servers=servers, pace=Quorum(1))[0], alone)


def count_up(workers: int, steps: Sequence[int], turns: StepScheduler, entries: list[LogEntry], scale: float) -> Any:
    """Returns a script without a loader that takes this many steps. For each step it returns what it saw afterwards,
    and whether its push was used."""

    def body(run: Any) -> list[tuple[list[int], bool]]:
        counts, seen, uses = PushCounter(workers, scale), [], list[bool]()
        run.wrap(counts.optimizer)
        record_log_entries(run, entries)
        record_push_outcomes(run, uses)
        with scheduled(run, turns):
            for _ in range(steps[run.rank]):
                counts.set_gradient(run.rank)
                turns.take(run.rank)
                counts.optimizer.step()
                seen.append(counts.seen)
            local_runtime(run).leave_run()
        return list(zip(seen, uses, strict=True))

    return body


@pytest.mark.parametrize("servers", [0, 2])
def test_late_push_is_dropped_and_worker_gets_latest_parameters(servers: int) -> None:
    entries: list[LogEntry] = []
    turns = StepScheduler(3, in_order(0, 1, 2, 2, 1))
    results = on_workers(count_up(3, [1, 2, 2], turns, entries, 2.0), workers=3, servers=servers, pace=Quorum(2))
    assert [entry.members for entry in entries] == [(0, 1), (1, 2)]
    # Worker 2's first push was computed on version 0, when version 1 was there.
    assert results[2] == [([1, 1, 0], False), ([1, 2, 1], True)]
    assert results[0] == [([1, 1, 0], True)]
    assert results[1] == [([1, 1, 0], True), ([1, 2, 1], True)]


@pytest.mark.slow
@settings(max_examples=15)
@given(
    st.integers(2, 4).flatmap(
        lambda n: st.tuples(st.lists(st.integers(1, 6), min_size=n, max_size=n), st.integers(1, n))
    ),
    st.integers(0, 2),
    st.lists(st.integers(0, 11), min_size=1, max_size=20),
)
def test_step_has_k_pushes_or_all_remaining_workers(
    steps_and_count: tuple[list[int], int], servers: int, schedule: list[int]
) -> None:
    """Every push is either in exactly one step, or reported as dropped. Each worker's gradient is 12, which 1, 2, 3
    and 4 divide without a remainder."""
    steps, count = steps_and_count
    workers = len(steps)
    entries: list[LogEntry] = []
    turns = StepScheduler(workers, choose_by_indices(schedule))
    results = on_workers(
        count_up(workers, steps, turns, entries, 12.0), workers=workers, servers=servers, pace=Quorum(count)
    )
    left = steps[:]
    for entry in entries:
        assert len(set(entry.members)) == len(entry.members)
        assert len(entry.members) <= count
        if len(entry.members) < count:  # then nobody else is there
            last = {worker for worker in range(workers) if left[worker] and worker not in entry.members}
            assert all(worker not in later.members for later in entries[entries.index(entry) :] for worker in last)
        for member in entry.members:
            left[member] -= 1
    for worker in range(workers):
        assert sum(worker in entry.members for entry in entries) == sum(used for _, used in results[worker])
        assert len(results[worker]) == steps[worker]
    # Who is in the last step has seen what it left: 12 / (pushes of the step) for each of its members.
    expected = [
        sum(12 // len(entry.members) for entry in entries if worker in entry.members) for worker in range(workers)
    ]
    assert results[entries[-1].members[0]][-1][0] == expected


@pytest.mark.parametrize("servers", [0, 2])
@pytest.mark.parametrize("leaves", ["the script", "the pass"])
def test_worker_without_data_does_not_block(leaves: str, servers: int) -> None:
    """Three workers of six batches each; two leave after their second. The quorum of two is then one."""
    entries: list[LogEntry] = []
    data, turns = TensorDataset(torch.arange(18.0)), StepScheduler(3, choose_by_indices([0, 1, 2]))

    def body(run: Any) -> list[int]:
        counts = PushCounter(3, 2.0)
        _, loader = run.wrap(counts.optimizer, DataLoader(data))
        record_log_entries(run, entries)
        with scheduled(run, turns):
            for number, _ in enumerate(loader):
                counts.set_gradient(run.rank)
                turns.take(run.rank)
                counts.optimizer.step()
                if run.rank and number == 1:
                    if leaves == "the script":
                        local_runtime(run).leave_run()
                        return counts.seen
                    break
            for _ in loader:
                break
        return counts.seen

    results = on_workers(body, workers=3, servers=servers, pace=Quorum(2))
    steps_of_worker_0 = [entry.members for entry in entries if 0 in entry.members]
    assert sum(members == (0,) for members in steps_of_worker_0) >= 2
    expected = [sum(2 // len(e.members) for e in entries if worker in e.members) for worker in range(3)]
    assert results[0] == expected


@pytest.mark.slow
@settings(max_examples=12)
@given(
    st.sampled_from(["momentum", "adamw", "adafactor"]),
    st.integers(1, 3),
    st.sampled_from([0, 2]),
    st.lists(st.integers(0, 11), min_size=1, max_size=30),
)
def test_log_replay_matches_run(name: str, count: int, servers: int, schedule: list[int]) -> None:
    """There are three workers. The batch of a push follows from how many pushes the worker had made before."""
    workers, epochs = 3, 2
    common, data, make = make_model(), make_data(BATCH * 10 + 1), OPTIMIZERS[name]
    entries: list[LogEntry] = []
    used: list[list[Any]] = [[] for _ in range(workers)]

    def body(run: Any) -> Any:
        model, uses = copy.deepcopy(common), list[bool]()
        optimizer = make(model.parameters())
        model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data, batch_size=BATCH))
        record_log_entries(run, entries)
        record_push_outcomes(run, uses)
        with scheduled(run, turns):
            for _ in range(epochs):
                for batch in loader:
                    gradient(model, optimizer, batch)
                    turns.take(run.rank)
                    optimizer.step()
                    if uses[-1]:
                        used[run.rank].append(batch)
        return parameters(model)

    turns = StepScheduler(workers, choose_by_indices(schedule))
    results = on_workers(body, workers=workers, servers=servers, pace=Quorum(count))
    model = copy.deepcopy(common)
    optimizer = make(model.parameters())
    at = [0] * workers
    for entry in entries:
        batches = [used[worker][at[worker]] for worker in entry.members]
        for worker in entry.members:
            at[worker] += 1
        total = sum(len(x) for x, _ in batches)
        averaged: list[torch.Tensor] = []
        for x, y in batches:
            gradient(model, optimizer, (x, y))
            share = len(x) / total
            gradients = [share * p.grad for p in model.parameters() if p.grad is not None]
            averaged = [a + b for a, b in zip(averaged, gradients, strict=True)] if averaged else gradients
        for parameter, grad in zip(model.parameters(), averaged, strict=True):
            parameter.grad = grad
        optimizer.step()
    assert at == [len(used[worker]) for worker in range(workers)]
    for result in results:
        assert_close(result, parameters(model), 1e-11)


@pytest.mark.parametrize("options", [{}, {"servers": 1}, {"elsewhere": True}], ids=["local", "servers", "remote"])
def test_straggler_catches_up_with_workers_waiting_in_sum(options: dict[str, Any]) -> None:
    """The other workers wait in ``run.sum``, so the straggler must take its remaining steps alone."""
    has_taken_first_steps = threading.Event()

    def body(run: Any) -> tuple[list[int], list[float]]:
        counts = torch.nn.Parameter(torch.zeros(18))
        optimizer, loader = run.wrap(torch.optim.SGD([counts], lr=1.0), DataLoader(range(18)))
        sums = []
        for index, numbers in enumerate(loader):
            if run.rank == 2:
                assert has_taken_first_steps.wait(timeout=60)
            counts.grad = torch.zeros(18).index_fill_(0, numbers, -1.0)
            optimizer.step()
            if index == 3:
                has_taken_first_steps.set()
                sums.append(run.sum(1))
        run.barrier()
        return sums, counts.detach().sign().tolist()

    assert on_workers(body, workers=3, pace=Quorum(2), **options) == [([3], [1.0] * 18)] * 3
