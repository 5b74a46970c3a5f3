"""With leases, a wrapped scheduler that steps after each batch follows the batches of all workers."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from paceline.paces import Async, Bounded, Local, Pace, Quorum, Sync
from tests.support.jobs.driver import run_job
from tests.support.jobs.pacing import StepScheduler, choose_by_indices, scheduled

pytestmark = pytest.mark.shared_memory
EPOCHS, LENGTH = 3, 12  # LENGTH: of the wrapped loader, with 2 workers
TOTAL = EPOCHS * LENGTH
TURNS = [0, 0, 0, 1]  # worker 0 takes three steps for each of worker 1


def linear_decay(optimizer: optim.Optimizer) -> lr_scheduler.LRScheduler:
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / TOTAL)


def one_cycle(optimizer: optim.Optimizer) -> lr_scheduler.LRScheduler:
    return lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=TOTAL)


def warm_up_and_cosine(optimizer: optim.Optimizer) -> lr_scheduler.LRScheduler:
    parts = [lr_scheduler.LinearLR(optimizer, total_iters=5), lr_scheduler.CosineAnnealingLR(optimizer, TOTAL - 5)]
    return lr_scheduler.SequentialLR(optimizer, parts, [5])


@dataclass
class History:
    steps: list[int] = field(default_factory=list)  # the scheduler's, at each batch
    rates: list[float] = field(default_factory=list)
    steps_after_epochs: list[int] = field(default_factory=list)
    num_calls: int = 0


def train(
    pace: Pace,
    *,
    schedule: Callable[[optim.Optimizer], lr_scheduler.LRScheduler] = linear_decay,
    data: Iterable[Any] | None = None,
    should_step: Callable[[int, Any], bool] = lambda index, loader: True,
    max_batches: int | None = None,
    is_remote: bool = False,
) -> list[History]:
    turns = StepScheduler(2, choose_by_indices(TURNS))

    def body(run: Any) -> History:
        model, history = nn.Linear(1, 1), History()
        optimizer = optim.SGD(model.parameters(), lr=0.01)
        _, _, loader = run.wrap(model, optimizer, data or DataLoader(torch.ones(2 * LENGTH, 1)))
        scheduler = run.wrap(schedule(optimizer))
        with scheduled(run, turns):
            for _ in range(EPOCHS):
                for index, x in enumerate(loader):
                    if index == max_batches:
                        break
                    turns.take(run.rank)
                    history.steps.append(scheduler.last_epoch)
                    history.rates.append(optimizer.param_groups[0]["lr"])
                    optimizer.zero_grad()
                    model(x).mean().backward()
                    optimizer.step()
                    if should_step(index, loader):
                        scheduler.step()
                        history.num_calls += 1
                history.steps_after_epochs.append(scheduler.last_epoch)
        return history

    return run_job(body, pace=pace, assign="lease", elsewhere=is_remote)


def single_process_rates(schedule: Callable[[optim.Optimizer], lr_scheduler.LRScheduler]) -> list[float]:
    optimizer = optim.SGD([nn.Parameter(torch.zeros(()))], lr=0.01)
    scheduler, rates = schedule(optimizer), [optimizer.param_groups[0]["lr"]]
    for _ in range(TOTAL - 1):
        optimizer.step()
        scheduler.step()
        rates.append(optimizer.param_groups[0]["lr"])
    return rates


def assert_each_step_has_two_batches(histories: list[History]) -> None:
    """But for a worker's first batches, at which it does not know yet that its scheduler steps with each."""
    steps = sorted(itertools.chain.from_iterable(history.steps for history in histories))
    assert steps == pytest.approx([index // 2 for index in range(2 * TOTAL)], abs=1)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("pace", [Async(), Async(every=2), Bounded(8), Quorum(1), Local(every=32)], ids=str)
def test_schedule_ends_with_run_on_fast_and_slow_worker(pace: Pace, is_remote: bool) -> None:
    fast, slow = train(pace, is_remote=is_remote)
    assert fast.num_calls > slow.num_calls or pace.quorum  # there the slow worker repeats its dropped batches
    for history in (fast, slow):
        assert history.steps_after_epochs == [LENGTH, 2 * LENGTH, TOTAL]
    # Timing decides which worker gets the last batches.
    assert TOTAL - 3 <= max(fast.steps[-1], slow.steps[-1]) <= TOTAL - (not pace.quorum)
    if not pace.quorum:
        assert_each_step_has_two_batches([fast, slow])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("schedule", [linear_decay, one_cycle, warm_up_and_cosine])
def test_rates_are_those_of_single_process(schedule: Callable[[optim.Optimizer], lr_scheduler.LRScheduler]) -> None:
    histories, expected = train(Async(), schedule=schedule), single_process_rates(schedule)
    assert_each_step_has_two_batches(histories)
    for history in histories:
        assert history.rates == [expected[step] for step in history.steps]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", [Sync(), Bounded(0), Local(every=4)], ids=str)
def test_workers_that_wait_for_each_other_take_one_step_per_batch(pace: Pace) -> None:
    for history in train(pace):
        assert history.rates == single_process_rates(linear_decay)


class Stream:
    def __iter__(self) -> Any:
        return iter(torch.ones(2 * LENGTH, 1, 1))


@pytest.mark.slow
def test_schedule_follows_stream_without_length() -> None:
    histories = train(Async(), data=Stream())
    assert_each_step_has_two_batches(histories)
    assert [history.steps_after_epochs[-1] for history in histories] == [TOTAL, TOTAL]


def test_epochs_cut_by_break_count_only_their_batches() -> None:
    for history in train(Async(), max_batches=4):
        assert history.steps == pytest.approx(range(4 * EPOCHS), abs=2)
        assert history.steps_after_epochs[-1] <= 4 * EPOCHS


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "should_step",
    [
        lambda index, loader: False,
        lambda index, loader: index == 0,
        lambda index, loader: index % 2 == 1 or index + 1 == len(loader),
    ],
    ids=["never", "once an epoch", "accumulation"],
)
@pytest.mark.replicas_may_differ
def test_scheduler_that_skips_batches_steps_when_script_says(should_step: Callable[[int, Any], bool]) -> None:
    for history in train(Async(), should_step=should_step):
        assert history.steps_after_epochs[-1] == history.num_calls


def rates_at_end(schedule, should_step, *, interval=1, is_remote=False):
    """Returns each worker's last rate. ``should_step`` gets the scheduler, and the worker's earlier optimizer steps."""
    turns = StepScheduler(2, choose_by_indices(TURNS))

    def body(run):
        model, steps = nn.Linear(1, 1), itertools.count()
        optimizer = optim.SGD(model.parameters(), lr=0.01)
        _, _, loader = run.wrap(model, optimizer, DataLoader(torch.ones(2 * LENGTH * interval, 1)))
        scheduler = schedule(optimizer, EPOCHS * len(loader) // interval)
        run.barrier()  # workers are threads here, so a slow one's scheduler would count as created during training
        with scheduled(run, turns):
            for _ in range(EPOCHS):
                for index, x in enumerate(loader, 1):
                    turns.take(run.rank)
                    model(x).mean().backward()
                    if index % interval == 0:
                        assert 0 <= optimizer.param_groups[0]["lr"] <= 0.01 + 1e-9
                        optimizer.step()
                        optimizer.zero_grad()
                        if should_step(scheduler, next(steps)):
                            scheduler.step()
        return optimizer.param_groups[0]["lr"]

    return run_job(body, pace=Async(), assign="lease", elsewhere=is_remote)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.replicas_may_differ
@pytest.mark.parametrize("interval", [1, 2])
@pytest.mark.parametrize(
    "should_step",
    [lambda scheduler, steps: steps < 9, lambda scheduler, steps: scheduler.last_epoch < 9],
    ids=["counted", "by last_epoch"],
)
def test_warm_up_that_script_ends_reaches_peak_on_fast_and_slow_worker(should_step, interval):
    def warm_up(optimizer, _):
        return lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 10)

    assert rates_at_end(warm_up, should_step, interval=interval) == pytest.approx([0.01, 0.01])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("is_remote", [False, True])
def test_schedule_with_accumulation_ends_with_run_on_fast_and_slow_worker(is_remote):
    def decay(optimizer, total):
        return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)

    assert rates_at_end(decay, lambda *_: True, interval=3, is_remote=is_remote) == [0, 0]
