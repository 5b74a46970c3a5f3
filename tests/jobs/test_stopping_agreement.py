"""All workers decide to end in the same round, even if one of them is slow to check.

Most of these jobs run with the worst schedule for the claim: the slow worker pauses at every place where it may, until
the fast one can get no further without it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.protocol.sharding import check_resharded_batches
from paceline.protocol.stopping import LOSS_CHECK_INTERVAL
from paceline.protocol.sync_steps import AWAITS_RESHARD, Waiting, find_barrier_blocker, loader_from_wait_state
from tests.support.jobs.driver import local_runtime, run_job

Loss = Callable[[Any, int, int], float]  # (run, pass, batch) -> what the script logs


@dataclass
class WorkerRecord:
    """What one worker saw: the steps of its steps, by pass."""

    steps: list[list[int]] = field(default_factory=list)
    contributors: list[tuple[int, ...]] = field(default_factory=list)
    evaluated: list[list[float]] = field(default_factory=list)
    interrupted: bool = False

    @property
    def rounds(self) -> list[int]:
        """The steps that it took part in. A step after the end of training is in none."""
        return sorted({number for numbers in self.steps for number in numbers})


class Weight:
    """A parameter with an optimizer of its own."""

    def __init__(self) -> None:
        self.values = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        self.optimizer = optim.SGD([self.values], lr=0.5)

    def step(self) -> None:
        self.values.grad = torch.ones_like(self.values)
        self.optimizer.step()


def index_loader(count: int, batch_size: int = 1) -> DataLoader[Any]:
    return DataLoader(TensorDataset(torch.arange(count, dtype=torch.float64)), batch_size=batch_size)


def make_slow(run: Any, behind: int) -> None:
    """Makes this worker pause after its steps and barriers from now on, as long as worker ``behind`` can continue
    alone."""
    run_state, me = local_runtime(run).context.run_state, run.rank
    wait = run_state.wait_until

    def can_go_no_further() -> bool | Waiting:
        dist_optimizer = local_runtime(run).dist_optimizers[0].memory
        parked = loader_from_wait_state(run_state.wait_state[behind])
        if run_state.wait_state[behind] & AWAITS_RESHARD:
            held = isinstance(check_resharded_batches(behind, run_state), Waiting)
        else:
            held = (
                parked >= 0
                and find_barrier_blocker(parked, run_state.finished_epochs(parked)[behind], run_state) is not None
            )
        ahead = dist_optimizer.last_pushed_step[behind] > max(dist_optimizer.last_applied_step)
        return bool(held or ahead or run_state.worker_state[behind] or run_state.end_status[behind]) or Waiting(
            behind, "it can go on"
        )

    def slow_wait(ask: Any) -> Any:
        answer = wait(ask)
        if local_runtime(run).dist_optimizers:
            memory = local_runtime(run).dist_optimizers[0].memory
            stepped = (
                memory.last_applied_step[run_state.max_workers :]
                if run_state.max_servers
                else [memory.last_applied_step[me], memory.last_applied_step[behind]]
            )
            if min(stepped) >= memory.last_pushed_step[me] > 0:  # else the other one waits for this step as well
                wait(can_go_no_further)
        return answer

    run_state.wait_until = slow_wait


def step_and_record(run: Any, weight: Weight, seen: WorkerRecord) -> None:
    """Steps, and records the step that the step was in, if any."""
    before = run.worker.runtime.finished
    weight.step()
    if not before:
        seen.steps[-1].append(
            local_runtime(run).components.progress.step_metrics.step
            if local_runtime(run).components.progress.step_metrics.stepped
            else run.step
        )


def train_epochs(
    passes: int,
    loss: Loss,
    *,
    count: int = 8,
    slow: tuple[int, int] | None = None,
    leaves: Callable[[int, int, int], bool] = lambda rank, number, index: False,
    evaluates: int = 0,
    last: Callable[[int], int] = lambda rank: 10**9,
) -> Callable[[Any], WorkerRecord]:
    """A training loop. ``slow`` is (worker, behind whom); ``leaves(rank, pass, batch)`` breaks out of an epoch after
    that batch; ``evaluates`` loops over a second loader follow each epoch; ``last(rank)`` is a worker's last epoch."""

    def body(run: Any) -> WorkerRecord:
        weight, seen = Weight(), WorkerRecord()
        _, train, test = run.wrap(weight.optimizer, index_loader(count), index_loader(6))
        if slow is not None and run.rank == slow[0]:
            make_slow(run, slow[1])
        for number in range(min(passes, last(run.rank) + 1)):
            seen.steps.append([])
            for index, _ in enumerate(train):
                run.log(loss=loss(run, number, index))
                step_and_record(run, weight, seen)
                if leaves(run.rank, number, index):
                    break
            for _ in range(evaluates):
                seen.evaluated.append([value for (batch,) in test for value in batch.tolist()])
        return seen

    return body


def train_without_loader(run: Any, loss: Loss, rounds: int, seen: WorkerRecord) -> Iterator[int]:
    """Rounds of a script without a loader, until it is over."""
    weight = Weight()
    run.wrap(weight.optimizer)
    seen.steps.append([])
    for number in range(rounds):
        yield number
        run.log(loss=loss(run, 0, number))
        step_and_record(run, weight, seen)
        if run.worker.runtime.finished:
            return


def all_steps(results: list[WorkerRecord]) -> list[int]:
    """Returns the steps of the run. Fails unless every worker was in all of them."""
    assert all(result.rounds == results[0].rounds for result in results), [result.rounds[-3:] for result in results]
    return results[0].rounds


SLOW = [None, (1, 0), (0, 1)]


# --- looks ---


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("slow", SLOW)
def test_mid_epoch_check_uses_losses_of_same_step(slow: tuple[int, int] | None, servers: int) -> None:
    """Up to the check worker 0 has a loss of 10 in each step and worker 1 none: the mean is 5, far from the goal.
    After it worker 0 has none either. A worker that checks late must not use worker 0's next push instead."""

    def body(run: Any) -> WorkerRecord:
        seen = WorkerRecord()
        for number in train_without_loader(
            run, lambda run, _, n: 10.0 * (run.rank == 0 and n < LOSS_CHECK_INTERVAL), 350, seen
        ):
            if number == LOSS_CHECK_INTERVAL - 3 and slow is not None and run.rank == slow[0]:
                make_slow(run, slow[1])
        return seen

    assert all_steps(run_job(body, servers=servers, until_loss=1.0))[-1] == 2 * LOSS_CHECK_INTERVAL


@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("slow", SLOW)
def test_interrupt_stops_all_workers_in_same_step(slow: tuple[int, int] | None, servers: int) -> None:
    """It comes after the fast worker's fourth step, before the slow one has noticed that the step is over."""

    def body(run: Any) -> WorkerRecord:
        seen, fast = WorkerRecord(), 1 - slow[0] if slow else 0
        if slow is not None and run.rank == slow[0]:
            make_slow(run, slow[1])
        try:
            for number in train_without_loader(run, lambda *_: 0.0, 20, seen):
                if number == 4 and run.rank == fast:
                    local_runtime(run).context.run_state.set_interrupt()
        except KeyboardInterrupt:
            seen.interrupted = True
            seen.steps[-1].append(local_runtime(run).components.progress.step_metrics.step)
        return seen

    results = run_job(body, servers=servers)
    assert all(result.interrupted for result in results)
    assert all_steps(results) in ([1, 2, 3, 4], [1, 2, 3, 4, 5])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("slow", SLOW)
@pytest.mark.parametrize("evaluates", [0, 1, 2])
def test_patience_stops_all_workers_together(slow: tuple[int, int] | None, evaluates: int) -> None:
    """The best loss is that of pass 1. Two checks without a better one end the run with pass 3."""
    losses = [1.0, 2.0, 2.5, 2.4, 2.6, 2.7]
    results = run_job(
        train_epochs(6, lambda run, number, _: losses[number], slow=slow, evaluates=evaluates), patience=2
    )
    assert all_steps(results) == list(range(1, 13))


@pytest.mark.parametrize("slow", SLOW)
@pytest.mark.parametrize("evaluates", [0, 1, 2])
def test_worker_that_breaks_early_still_checks_loss(slow: tuple[int, int] | None, evaluates: int) -> None:
    """Worker 1 breaks out of pass 1 and comes to the evaluation first. It must check the loss of pass 1 like the
    others. Otherwise its patience would end in another pass than worker 0's."""
    losses = [1.0, 2.0, 2.5, 2.4, 2.6, 2.7]
    body = train_epochs(
        6,
        lambda run, number, _: losses[number],
        slow=slow,
        evaluates=evaluates,
        leaves=lambda rank, number, index: rank == 1 and number == 0 and index == 1,
    )
    fast, left_early = run_job(body, patience=2)
    assert fast.rounds == list(range(1, 13))
    assert left_early.rounds == [1, 2, *range(5, 13)]


def test_losses_of_exited_worker_expire() -> None:
    """Worker 1 ends after two bad passes; from then on worker 0 alone decides what the loss is."""

    def loss(run: Any, number: int, index: int) -> float:
        return 100.0 if number < 2 else 0.0

    stayed, left = run_job(train_epochs(8, loss, last=lambda rank: 1 if rank == 1 else 7), until_loss=1.0)
    assert left.rounds == list(range(1, 9))
    assert stayed.rounds == list(range(1, 13))  # pass 3 is the first with a small loss


@pytest.mark.parametrize("count", [2, 7, 9])
@pytest.mark.parametrize("slow", [None, (2, 0), (0, 1)])
def test_uneven_data_stops_in_same_step(count: int, slow: tuple[int, int] | None) -> None:
    """Some workers are out of data in the last step of an epoch, or always."""
    body = train_epochs(9, lambda run, number, _: 10.0 - number, count=count, slow=slow)
    results = run_job(body, workers=3, until_loss=7.5)
    a_pass = -(-count // 3)
    assert max(result.rounds[-1] for result in results if result.rounds) == 4 * a_pass
    for rank, result in enumerate(results):
        assert len(result.rounds) == 4 * len(range(rank, count, 3))


# --- steps and epochs ---


@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("slow", SLOW)
@pytest.mark.parametrize("steps", [1, 4, 6, 9])
def test_step_limit_counts_global_steps(steps: int, slow: tuple[int, int] | None, servers: int) -> None:
    """Seven batches for two workers: worker 1 is not in steps 4, 8 and so on, and the run may end in one of those."""
    fast, other = run_job(train_epochs(9, lambda *_: 0.0, count=7, slow=slow), servers=servers, steps=steps)
    assert fast.rounds == list(range(1, steps + 1))
    assert other.rounds == [number for number in fast.rounds if number % 4]


@pytest.mark.parametrize("slow", SLOW)
@pytest.mark.parametrize("count", [1, 7, 8])
def test_epoch_limit_counts_global_epochs(slow: tuple[int, int] | None, count: int) -> None:
    results = run_job(train_epochs(9, lambda *_: 0.0, count=count, slow=slow), epochs=3)
    for rank, result in enumerate(results):
        assert [len(steps) for steps in result.steps if steps] == [len(range(rank, count, 2))] * 3 * (rank < count)


@pytest.mark.parametrize("before", ["a look at the first batch", "an evaluation on the training data"])
def test_iteration_without_steps_is_no_epoch(before: str) -> None:
    """``--epochs 2`` trains twice on the data, whatever else the script reads it for."""

    def body(run: Any) -> list[int]:
        weight = Weight()
        _, loader = run.wrap(weight.optimizer, index_loader(8))
        if before == "a look at the first batch":
            next(iter(loader))
        steps = []
        for _ in range(5):
            if before == "an evaluation on the training data":
                for _ in loader:
                    pass
            for _ in loader:
                weight.step()
            steps.append(run.step)
        return steps

    assert run_job(body, epochs=2) == [[4, 8, 8, 8, 8]] * 2


def test_evaluation_during_steps_of_others_is_not_training() -> None:
    """Worker 1 leaves pass 1 early and evaluates while worker 0 still trains. The steps that pass meanwhile are not
    worker 1's, so its epochs over the second loader do not count as epochs."""
    body = train_epochs(5, lambda *_: 0.0, evaluates=2, leaves=lambda rank, number, index: rank == 1 and index == 0)
    stayed, left_early = run_job(body, epochs=3)
    assert [len(steps) for steps in stayed.steps] == [4, 4, 4, 0, 0]
    assert [len(steps) for steps in left_early.steps] == [1, 1, 1, 0, 0]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("how", [{"epochs": 2}, {"steps": 7}])
def test_evaluation_after_stop_is_complete(how: dict[str, int]) -> None:
    """What a script prints last is the accuracy on its test data, not on the first batch of it."""
    results = run_job(train_epochs(4, lambda *_: 0.0, evaluates=1), **how)
    for rank, result in enumerate(results):
        assert result.evaluated == [list(range(rank, 6, 2))] * 4


@pytest.mark.parametrize("servers", [0, 2])
def test_workers_agree_on_contributors(servers: int) -> None:
    """Worker 0 leaves its epoch after round 1, and steps outside of it in step 2, with worker 1. Worker 2 is out of
    data and waits for worker 1 to end the epoch. Then it may push round 3 before worker 0 has read which workers were
    in round 2."""

    def body(run: Any) -> list[tuple[int, tuple[int, ...]]]:
        weight = Weight()
        _, loader = run.wrap(weight.optimizer, index_loader(5))
        dist_optimizer, rounds = local_runtime(run).dist_optimizers[0], []
        run_state, memory = local_runtime(run).context.run_state, dist_optimizer.memory
        step, wait = dist_optimizer.push_and_pull, run_state.wait_until

        def noted(push: Any) -> Any:
            round_ = step(push)
            rounds.append((round_.step, round_.contributors))
            return round_

        def slow_wait(ask: Any) -> Any:
            answer = wait(ask)
            stepped = min(memory.last_applied_step[3:]) if servers else memory.last_applied_step[0]
            if run.rank == 0 and memory.last_pushed_step[0] == 2 == stepped:
                wait(lambda: memory.last_pushed_step[2] == 3 or Waiting(2, "it has not pushed yet"))
            return answer

        dist_optimizer.push_and_pull, run_state.wait_until = noted, slow_wait
        for _ in loader:
            weight.step()
            if run.rank == 0:
                break
        for _ in range(2 if run.rank == 0 else 1):
            weight.step()
        return rounds

    all_three = [(1, (0, 1, 2)), (2, (0, 1)), (3, (0, 1, 2))]
    assert run_job(body, workers=3, servers=servers) == [all_three, all_three, [all_three[0], all_three[2]]]
