"""Training ends for all workers, at every pace, after the same number of samples, and all have the same parameters.

Schedules are drawn or fixed by the test, never timed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import Async, Bounded, Local, Pace, Quorum, Sync
from paceline.protocol.stopping import LOSS_CHECK_INTERVAL
from paceline.protocol.sync_steps import Waiting
from tests.support.jobs.driver import local_runtime
from tests.support.jobs.pacing import (
    CASES,
    OPTIMIZERS,
    StepScheduler,
    assert_same_bits,
    choose_by_indices,
    make_data,
    make_model,
    on_workers,
    scheduled,
    small_parts,
    train,
)

SCHEDULE = st.lists(st.integers(0, 11), min_size=1, max_size=30)
PACES: list[Pace] = [
    Sync(),
    Quorum(1),
    Quorum(2),
    Bounded(0),
    Bounded(2),
    Async(),
    Async(3),
    Local(1),
    Local(3),
    Local(4, 0.7, 0.9),
]
every_pace = pytest.mark.parametrize("pace", PACES, ids=str)
servers_or_none = pytest.mark.parametrize("servers", [0, 2])


@dataclass
class WorkerRecord:
    """What one worker saw: its steps before the end of training, by pass, and its state at that time."""

    steps: list[int] = field(default_factory=list)
    weight: list[float] = field(default_factory=list)
    over: bool = False


def script(
    passes: int,
    samples: int,
    *,
    turns: StepScheduler | None = None,
    loss: Callable[[int], float] = lambda number: 0.0,
    leaves: Callable[[int, int, int], str] = lambda rank, number, index: "",
) -> Callable[[Any], WorkerRecord]:
    """SGD of rate 1 with a gradient of -1: at async and bounded the weight counts pushes, elsewhere rounds.

    ``loss(pass)`` is logged. ``leaves(rank, pass, batch)`` says whether a worker leaves "the epoch" or "the script".
    """

    def body(run: Any) -> WorkerRecord:
        seen = WorkerRecord()
        weight = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        _, loader = run.wrap(optimizer, DataLoader(TensorDataset(torch.arange(float(samples)))))
        with scheduled(run, turns):
            for number in range(passes):
                seen.steps.append(0)
                for _ in loader:
                    run.log(loss=loss(number))
                    weight.grad = torch.full_like(weight, -1.0)
                    if turns is not None:
                        turns.take(run.rank)
                    before = run.worker.runtime.finished
                    optimizer.step()
                    if before or local_runtime(run).components.progress.batch_dropped:  # then the batch comes again
                        continue
                    seen.steps[-1] += 1
                    leaving = leaves(run.rank, number, seen.steps[-1] - 1)
                    if leaving == "the script":
                        seen.weight = weight.tolist()
                        return seen
                    if leaving == "the pass":
                        break
        seen.weight, seen.over = weight.tolist(), run.worker.runtime.finished
        return seen

    return body


def final_weight(results: Sequence[WorkerRecord]) -> float:
    """Returns the value that the weight has in the end. Fails unless it is the same on all workers, and in all
    places."""
    (value,) = {value for seen in results for value in seen.weight}
    return value


# --- --steps ---


def is_async(pace: Pace) -> bool:
    return isinstance(pace, Bounded | Async)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.sampled_from(PACES), st.integers(2, 4), st.sampled_from([0, 1, 2]), st.integers(1, 9), SCHEDULE)
def test_step_limit_gives_same_samples_at_every_pace(
    pace: Pace, workers: int, servers: int, steps: int, schedule: list[int]
) -> None:
    """S steps of n workers are S n pushes of one batch each, S rounds, or S local steps of all workers. That takes two
    passes at most, so the other two are empty. If a push is the sum of three local steps, the last one may have two
    steps more."""
    body = script(4, workers * 5, turns=StepScheduler(workers, choose_by_indices(schedule)))
    results = on_workers(body, workers=workers, servers=servers, pace=pace, steps=steps)
    assert all(seen.over for seen in results)
    total = final_weight(results)
    if pace == Async(3):
        assert steps * workers <= total <= steps * workers + 2
    elif is_async(pace):
        assert total == steps * workers
    elif isinstance(pace, Local):
        assert [sum(seen.steps) for seen in results] == [steps] * workers
        if pace.outer_lr == 1.0:
            assert total == pytest.approx(steps, rel=1e-12)
    else:
        assert total == pytest.approx(steps, rel=1e-12)  # the mean of gradients of -1, in each step


@pytest.mark.sampled
@every_pace
@servers_or_none
@pytest.mark.parametrize("workers", [1, 3])
def test_step_limit_stops_mid_epoch_without_schedule(workers: int, servers: int, pace: Pace) -> None:
    if isinstance(pace, Quorum) and pace.count > workers:
        pace = Quorum(workers)
    results = on_workers(script(3, 40 * workers), workers=workers, servers=servers, pace=pace, steps=6)
    assert all(seen.over for seen in results)
    total = final_weight(results)
    if is_async(pace):
        assert 6 * workers <= total <= 6 * workers + (2 if pace == Async(3) else 0)
    elif not isinstance(pace, Local) or pace.outer_lr == 1.0:
        assert total == pytest.approx(6, rel=1e-12)


# --- the other rules ---


@pytest.mark.slow
@pytest.mark.sampled
@every_pace
@servers_or_none
@pytest.mark.parametrize("samples", [1, 7, 8])
def test_epoch_limit_applies_to_all_workers(samples: int, servers: int, pace: Pace) -> None:
    """Each worker has its part of three epochs, and no more."""
    results = on_workers(script(9, samples), servers=servers, pace=pace, epochs=3)
    assert all(seen.over for seen in results)
    for rank, seen in enumerate(results):
        assert seen.steps == [len(range(rank, samples, 2))] * 3 + [0] * 6
    if is_async(pace):
        assert final_weight(results) == 3 * samples
    else:
        final_weight(results)


@pytest.mark.slow
@pytest.mark.sampled
@every_pace
@servers_or_none
def test_low_loss_at_epoch_end_stops_all_workers(servers: int, pace: Pace) -> None:
    """10, 9, 8, 7 ...: the third pass is the first with 8 or less."""
    body = script(9, 15, loss=lambda number: 10.0 - number)
    results = on_workers(body, workers=3, servers=servers, pace=pace, until_loss=8.0)
    assert all(seen.over for seen in results)
    assert [seen.steps for seen in results] == [[5] * 3 + [0] * 6] * 3
    final_weight(results)


@pytest.mark.sampled
@every_pace
@servers_or_none
def test_patience_stops_all_workers_after_same_epoch(servers: int, pace: Pace) -> None:
    """The best loss is that of the first epoch; two looks without a better one end the run with the third."""
    losses = [1.0, 2.0, 2.5, 2.4, 2.6, 2.7]
    results = on_workers(script(6, 8, loss=lambda number: losses[number]), servers=servers, pace=pace, patience=2)
    assert all(seen.over for seen in results)
    assert [seen.steps for seen in results] == [[4] * 3 + [0] * 3] * 2
    final_weight(results)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", [p for p in PACES if p not in (Async(3), Local(3), Local(4, 0.7, 0.9))], ids=str)
def test_mid_epoch_loss_check_stops_all_workers(pace: Pace) -> None:
    """The loss is checked every CHECK_ROUNDS rounds, or after as many pushes of each worker."""
    body = script(1, 3 * LOSS_CHECK_INTERVAL * 2, loss=lambda number: 1.0)
    results = on_workers(body, pace=pace, until_loss=2.0)
    assert all(seen.over for seen in results)
    assert final_weight(results) == LOSS_CHECK_INTERVAL * (2 if is_async(pace) else 1)


@every_pace
@servers_or_none
def test_ctrl_c_stops_all_workers(servers: int, pace: Pace) -> None:
    """Worker 1 sets the interrupt within an epoch, after its fourth step."""

    def body(run: Any) -> str:
        def interrupt(rank: int, number: int, index: int) -> str:
            if rank == 1 and index == 3:
                local_runtime(run).context.run_state.set_interrupt()
            return ""

        try:
            script(1, 2000, leaves=interrupt)(run)
        except KeyboardInterrupt:
            return "interrupted"
        return "over" if run.worker.runtime.finished else "not ended"

    results = on_workers(body, servers=servers, pace=pace)
    assert "interrupted" in results
    assert "not ended" not in results


@pytest.mark.sampled
@every_pace
@servers_or_none
def test_parameters_are_identical_after_ctrl_c(servers: int, pace: Pace) -> None:
    def body(run: Any) -> list[float]:
        weight = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        _, loader = run.wrap(optimizer, DataLoader(TensorDataset(torch.arange(3000.0))))
        with suppress(KeyboardInterrupt):
            for index, _ in enumerate(loader):
                weight.grad = torch.full_like(weight, -1.0)
                optimizer.step()
                if (run.rank, index) == (1, 3):
                    local_runtime(run).context.run_state.set_interrupt()
        return weight.tolist()

    results = on_workers(body, workers=3, servers=servers, pace=pace)
    assert results == [results[0]] * 3


# --- leaving ---


@pytest.mark.slow
@settings(max_examples=25)
@given(
    st.sampled_from(PACES),
    st.integers(2, 4),
    st.sampled_from([0, 2]),
    st.sampled_from(["the pass", "the script"]),
    st.dictionaries(st.tuples(st.integers(0, 3), st.integers(0, 2)), st.integers(0, 4), max_size=5),
    SCHEDULE,
)
def test_early_exit_neither_blocks_nor_loses_steps(
    pace: Pace, workers: int, servers: int, what: str, early: dict[tuple[int, int], int], schedule: list[int]
) -> None:
    """``early[worker, pass]`` is the batch after which a worker leaves that pass, or the script."""
    samples, passes = 6 * workers - 1, 3
    early = {key: index for key, index in early.items() if key[0] < workers - (what == "the script")}

    def leaves(rank: int, number: int, index: int) -> str:
        return what if early.get((rank, number)) == index else ""

    body = script(passes, samples, turns=StepScheduler(workers, choose_by_indices(schedule)), leaves=leaves)
    results = on_workers(body, workers=workers, servers=servers, pace=pace)
    for rank, seen in enumerate(results):
        whole = len(range(rank, samples, workers))
        expected = [min(whole, early.get((rank, number), whole) + 1) for number in range(passes)]
        if what == "the script":
            gone_in = min((number for of, number in early if of == rank), default=passes)
            expected = expected[: gone_in + 1]
        assert seen.steps == expected
    if is_async(pace):
        last = max(max(seen.weight) for seen in results)
        assert last == sum(sum(seen.steps) for seen in results) or _exited_in_last_epoch(early, passes, what)


def _exited_in_last_epoch(early: dict[tuple[int, int], int], passes: int, what: str) -> bool:
    """Then no worker may have looked at the parameters after the last push: there was no barrier."""
    return what == "the pass" and any(number == passes - 1 for _, number in early)


@pytest.mark.sampled
@every_pace
@servers_or_none
@pytest.mark.parametrize("leaver", [0, 1])
def test_training_continues_after_one_worker_exits(leaver: int, servers: int, pace: Pace) -> None:
    """Each of two workers has six batches an epoch, and one leaves after its second. All twelve steps of the other
    count."""
    body = script(2, 12, leaves=lambda rank, _, index: "the script" if (rank, index) == (leaver, 1) else "")
    results = on_workers(body, servers=servers, pace=pace)
    assert results[1 - leaver].steps == [6, 6]
    assert results[leaver].steps == [2]
    (weight,) = set(results[1 - leaver].weight)
    if is_async(pace):
        assert weight == 14
    elif isinstance(pace, Sync):
        assert weight == 12


@pytest.mark.sampled
@every_pace
@servers_or_none
def test_step_limit_stops_remaining_workers(servers: int, pace: Pace) -> None:
    body = script(12, 12, leaves=lambda rank, _, index: "the script" if (rank, index) == (1, 2) else "")
    results = on_workers(body, servers=servers, pace=pace, steps=20)
    assert results[0].over
    assert results[0].steps[-1] == 0
    (weight,) = set(results[0].weight)
    if is_async(pace):
        assert 40 <= weight <= 42


# --- all workers end equal ---


@servers_or_none
def test_worker_starting_after_stop_has_same_parameters(servers: int) -> None:
    """Worker 1 copies the parameters when the last step is done. What its own local steps add does not count."""

    def body(run: Any) -> WorkerRecord:
        if run.rank == 1:
            run_state, collectives = local_runtime(run).context.run_state, local_runtime(run).components.collectives
            # Called before the worker copies the parameters for the first time.
            is_filled = collectives._wait_for_initial_values
            collectives._wait_for_initial_values = lambda: (
                is_filled()
                and run_state.wait_until(lambda: max(run_state.end_status) > 0 or Waiting(run_state.any_rank, "held"))
            )
        return script(2, 40)(run)

    assert final_weight(on_workers(body, servers=servers, pace=Async(3), steps=3)) == 6


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", [Quorum(2), Bounded(1), Async(), Async(3), Local(3), Local(2, 0.7, 0.9)], ids=str)
@pytest.mark.parametrize(("name", "servers"), CASES)
def test_parameters_are_identical_at_end(name: str, servers: int, pace: Pace) -> None:
    body = train(make_model(), OPTIMIZERS[name], make_data(4 * 13 + 1), batch=4, epochs=2)
    with small_parts():
        results = on_workers(body, workers=3, servers=servers, pace=pace)
    for result in results[1:]:
        assert_same_bits(result, results[0])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", [Quorum(2), Bounded(1), Async(), Async(3), Local(3), Local(2, 0.7, 0.9)], ids=str)
@servers_or_none
@pytest.mark.parametrize("steps", [1, 4, 9])
def test_parameters_are_identical_at_step_limit(steps: int, servers: int, pace: Pace) -> None:
    turns = StepScheduler(3, choose_by_indices([2, 0, 0, 1, 2, 1]))
    body = train(make_model(), OPTIMIZERS["adamw"], make_data(4 * 31), batch=4, epochs=3, turns=turns)
    results = on_workers(body, workers=3, servers=servers, pace=pace, steps=steps)
    for result in results[1:]:
        assert_same_bits(result, results[0])


@pytest.mark.slow
@settings(max_examples=20)
@given(st.sampled_from(PACES), st.sampled_from([0, 2]), st.integers(1, 9), SCHEDULE)
def test_last_push_reaches_all_workers_without_loader(
    pace: Pace, servers: int, steps: int, schedule: list[int]
) -> None:
    """There is no end of an epoch to meet at. A worker that learns of the end copies what others have pushed until
    then."""
    turns = StepScheduler(3, choose_by_indices(schedule))

    def body(run: Any) -> list[float]:
        weight = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        run.wrap(optimizer)
        with scheduled(run, turns):
            while not run.worker.runtime.finished:
                weight.grad = torch.full_like(weight, -1.0)
                turns.take(run.rank)
                optimizer.step()
        return weight.tolist()

    results = on_workers(body, workers=3, servers=servers, pace=pace, steps=steps)
    assert results == [results[0]] * 3
