"""Rows of workers become one record a round, in order, weighted by samples."""

from __future__ import annotations

import random
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.core.steps.metrics import ROW, Merger, Row
from paceline.events import Metric, is_after_epoch
from paceline.paces import Async, Bounded, Local, Pace, Quorum, Sync
from tests.support.jobs.driver import local_runtime, run_job


def row(step: int, contributors: int = 1, **values: Any) -> bytes:
    return Row(stepped=True, key=step, contributors=contributors, **({"steps": 1} | values)).pack()


def metrics(merger: Merger, *, everything: bool = False) -> list[Metric]:
    return list(merger.ready(everything=everything))


def steps(merger: Merger, *, everything: bool = False) -> list[int]:
    return [metric.step for metric in metrics(merger, everything=everything)]


def test_a_row_is_fifteen_numbers() -> None:
    packed = row(3, 2, epoch=1, time_s=9.5, loss_sum=6.0, loss_samples=4.0, samples=5.0, computing_s=0.25)
    assert ROW.unpack(packed) == (3.0, 2.0, 1.0, 9.5, 1.0, 6.0, 4.0, 5.0, 0.25, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0)
    assert ROW.size == 120


def test_a_round_is_reported_when_all_its_contributors_have_reported() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 3), 0)
    assert steps(merger) == []
    merger.add(row(1, 3), 0)
    assert steps(merger) == []
    merger.add(row(1, 3), 0)
    assert steps(merger) == [1]
    assert steps(merger, everything=True) == []


def test_losses_are_weighted_by_samples_and_durations_are_means() -> None:
    merger = Merger(started_s=100.0)
    merger.add(
        row(
            1,
            2,
            epoch=2,
            time_s=103.0,
            loss_sum=8.0 * 0.5,
            loss_samples=8.0,
            samples=8.0,
            computing_s=2.0,
            waiting_s=0.25,
            exchanging_s=0.5,
        ),
        0,
    )
    merger.add(
        row(
            1,
            2,
            epoch=2,
            time_s=103.5,
            loss_sum=2.0 * 3.0,
            loss_samples=2.0,
            samples=3.0,
            computing_s=1.0,
            waiting_s=1.25,
            exchanging_s=0.25,
        ),
        0,
    )
    assert metrics(merger) == [
        Metric(
            step=1,
            epoch=2,
            time_s=3.5,
            loss=1.0,
            samples=11,
            computing_s=1.5,
            waiting_s=0.75,
            exchanging_s=0.375,
        )
    ]


@pytest.mark.parametrize(("pace", "known"), [(Sync(), [6, 4]), (Local(2), [0, 10])])
def test_every_worker_knows_how_many_samples_a_round_has(pace: Pace, known: list[float]) -> None:
    def body(run: Any) -> list[float]:
        model = nn.Linear(1, 1)
        data = DataLoader(TensorDataset(torch.ones(10, 1)), batch_size=3)
        model, optimizer, loader = run.wrap(model, optim.SGD(model.parameters(), lr=0.1), data)
        found = []
        for (x,) in loader:
            model(x).sum().backward()
            optimizer.step()
            found.append(local_runtime(run).progress.row.round_samples)
        return found

    assert run_job(body, pace=pace) == [known, known]


def test_samples_of_a_killed_worker_count_if_the_others_know_them() -> None:
    merger = Merger(started_s=0.0)
    told = {"samples": 4.0, "round_samples": 12.0}
    merger.add(row(1, 3, **told) + row(2, 3, **told), 0)
    merger.add(row(1, 3, **told), 1)
    merger.add(row(1, 3, **told), 2)
    merger.lost(2)
    assert [metric.samples for metric in metrics(merger, everything=True)] == [12, 12]
    merger.add(row(2, 3, **told), 1)  # too late
    assert [metric.samples for metric in metrics(merger, everything=True)] == [0]


def test_samples_that_a_killed_worker_had_not_reported_count_once() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, samples=4.0) + row(2, samples=4.0), 0)
    merger.add(row(1, samples=3.0), 1)
    assert [metric.samples for metric in metrics(merger)] == [7, 4]
    merger.lost(1, trained_samples=9)
    assert [(metric.step, metric.samples) for metric in metrics(merger)] == [(2, 6)]
    merger.add(row(3, samples=3.0), 1)  # of its replacement
    merger.add_unreported(0, 8)
    merger.add_unreported(1, 12)
    assert [metric.samples for metric in metrics(merger, everything=True)] == [3]


@pytest.mark.parametrize("pace", [Async(), Async(3), Bounded(1), Quorum(1), Quorum(2)])
def test_where_a_log_orders_steps_the_board_counts_the_samples_that_were_trained_on(pace: Pace) -> None:
    boards = []

    def body(run: Any) -> None:
        model = nn.Linear(1, 1)
        data = DataLoader(TensorDataset(torch.ones(40, 1)), batch_size=3)
        model, optimizer, loader = run.wrap(model, optim.SGD(model.parameters(), lr=0.1), data)
        for _ in range(2):
            for (x,) in loader:
                model(x).sum().backward()
                optimizer.step()
        run.barrier()
        boards.append(sum(local_runtime(run).context.run_state.trained_samples))

    run_job(body, pace=pace)
    assert boards == [80, 80]


def test_a_loss_that_nobody_logged_is_none() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1), 0)
    assert metrics(merger)[0].loss is None


def test_a_loss_that_only_one_worker_logged_is_its_loss() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 2, loss_sum=6.0, loss_samples=2.0) + row(1, 2), 0)
    assert metrics(merger)[0].loss == 3.0


def test_the_last_values_that_were_logged_for_a_round_count() -> None:
    merger = Merger(started_s=0.0)
    merger.log(1, {"accuracy": 0.25, "rate": 0.1})
    merger.log(1, {"accuracy": 0.5})
    merger.log(2, {"accuracy": 0.75})
    merger.add(row(1) + row(2) + row(3), 0)
    assert [metric.values for metric in metrics(merger)] == [{"accuracy": 0.5, "rate": 0.1}, {"accuracy": 0.75}, {}]


def test_logged_values_come_with_the_next_round_that_is_reported() -> None:
    """Nothing is kept for rounds that no worker reports, or that were reported already."""
    merger = Merger(started_s=0.0)
    merger.log(0, {"before": 1.0})
    merger.add(row(1), 0)
    assert [metric.values for metric in metrics(merger)] == [{"before": 1.0}]
    merger.log(1, {"a": 1.0, "late": 2.0})
    merger.log(2, {"a": 3.0})
    merger.log(3, {"b": 4.0})
    merger.add(row(2) + row(3), 0)
    assert [metric.values for metric in metrics(merger)] == [{"a": 3.0, "late": 2.0}, {"b": 4.0}]
    assert merger._values == {}


def test_incomplete_rounds_are_reported_at_the_end() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 1) + row(2, 2, samples=7.0, computing_s=3.0) + row(3, 1), 0)
    assert steps(merger) == [1]
    (second, third) = metrics(merger, everything=True)
    assert (second.step, second.samples, second.computing_s) == (2, 7, 3.0)  # means over those that told
    assert third.step == 3


def test_a_round_waits_for_earlier_rounds_that_are_incomplete() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 2) + row(2, 1), 0)
    assert steps(merger) == []
    merger.add(row(1, 2), 0)
    assert steps(merger) == [1, 2]


def test_a_round_waits_for_earlier_rounds_that_no_worker_has_reported() -> None:
    """Worker 0 was alone in round 1, and reports later than worker 1, which was alone in round 2."""
    merger = Merger(started_s=0.0)
    merger.add(row(2, 1), 0)
    assert steps(merger) == []
    merger.add(row(1, 1), 0)
    assert steps(merger) == [1, 2]


@given(
    st.lists(st.lists(st.integers(0, 4), unique=True, min_size=1, max_size=5), max_size=12),
    st.integers(0, 2**30),
)
def test_every_round_comes_once_and_in_order_however_workers_report(rounds: list[list[int]], seed: int) -> None:
    """Each worker reports its own rounds in order, in portions of any size."""
    random_ = random.Random(seed)
    queues = {
        worker: [row(number, len(by), samples=1.0) for number, by in enumerate(rounds, start=1) if worker in by]
        for worker in range(5)
    }
    merger, found = Merger(started_s=0.0), []
    while any(queues.values()):
        worker = random_.choice([worker for worker, rows in queues.items() if rows])
        count = random_.randint(1, len(queues[worker]))
        merger.add(b"".join(queues[worker][:count]), worker)
        del queues[worker][:count]
        found += metrics(merger)
    assert [metric.step for metric in found] == list(range(1, len(rounds) + 1))
    assert [metric.samples for metric in found] == [len(by) for by in rounds]
    assert metrics(merger, everything=True) == []


def test_the_run_begins_with_its_first_batch() -> None:
    merger = Merger(started_s=100.0)
    assert merger.begun_s is None
    merger.add(row(1, 2, time_s=110.0, computing_s=2.0, waiting_s=1.0, exchanging_s=0.5), 0)
    assert merger.begun_s == 106.5
    merger.add(row(2, 1, time_s=120.0, computing_s=1.0), 0)
    assert merger.begun_s == 106.5


def test_the_first_batch_is_the_earliest_of_any_worker() -> None:
    """The worker that reports first need not be the one that began first."""
    merger = Merger(started_s=100.0)
    merger.add(row(1, 2, time_s=110.0, computing_s=2.0), 0)
    merger.add(row(1, 2, time_s=110.0, computing_s=5.0), 0)
    assert merger.begun_s == 105.0


@pytest.mark.parametrize("portions", [1, 3])
def test_several_rows_may_come_at_once(portions: int) -> None:
    merger = Merger(started_s=0.0)
    data = b"".join(row(number) for number in range(1, 7))
    size = ROW.size * 6 // portions
    for start in range(0, len(data), size):
        merger.add(data[start : start + size], 0)
    assert steps(merger) == [1, 2, 3, 4, 5, 6]


def test_rounds_do_not_wait_for_reports_of_a_dead_worker() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 2) + row(2, 2) + row(3, 1), 0)
    merger.add(row(1, 2), 1)
    assert steps(merger) == [1]
    merger.lost(1)
    assert steps(merger) == [2, 3]


def test_after_a_death_no_step_is_reported_twice_because_of_a_slow_worker() -> None:
    """With a log, a step of two workers may consist of two pushes of the same worker."""
    merger = Merger(started_s=0.0)
    merger.add(row(1, 2) + row(1, 2) + row(2, 2), 0)
    merger.lost(1)
    assert steps(merger) == [1]
    merger.add(row(2, 2) + row(3, 2), 1)  # of its newcomer
    merger.add(row(4, 2) + row(4, 2) + row(5, 2), 0)
    assert steps(merger) == [2]  # there may be more of 3
    merger.add(row(3, 2) + row(5, 2), 1)
    assert steps(merger) == [3, 4, 5]


def test_rounds_without_a_slow_worker_wait_for_the_earlier_ones_that_it_was_in() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 2), 0)
    merger.add(row(1, 2), 1)
    assert steps(merger) == [1]
    merger.lost(1)
    merger.add(row(4, 1) + row(5, 1), 1)  # of its newcomer, when worker 0 had nothing more to read
    assert steps(merger) == []
    merger.add(row(2, 2) + row(3, 1), 0)
    assert steps(merger) == [2, 3, 4, 5]


def test_a_late_report_of_a_new_worker_adds_no_step() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 2, samples=4.0) + row(2, 2, samples=4.0) + row(2, 2, samples=4.0) + row(3, 2), 0)
    merger.lost(1)
    assert steps(merger) == [1, 2]
    merger.add(row(1, 2, samples=4.0), 1)
    late, rest = metrics(merger, everything=True)
    assert (late.step, late.samples, rest.step) == (2, 4, 3)


def test_a_round_waits_for_a_new_worker_that_was_in_it() -> None:
    merger = Merger(started_s=0.0)
    merger.lost(1)
    merger.add(row(1, 1) + row(2, 2) + row(3, 2), 0)
    assert steps(merger) == [1]
    merger.add(row(2, 2), 1)
    assert steps(merger) == [2]


# --- what is logged behind an epoch ---


def test_values_logged_after_an_epoch_come_before_the_first_step_of_the_next() -> None:
    merger = Merger(started_s=0.0)
    for worker in (0, 1):
        merger.add(row(1, 2, epoch=1, time_s=3.0), worker)
    assert steps(merger) == [1]
    merger.log_behind(1, 1, 3.0, 1.0, {"a": 9.0})
    merger.log_behind(1, 0, 9.0, 3.0, {"a": 1.0})
    merger.log_behind(1, 0, 1.0, 3.0, {"b": 2.0})
    assert steps(merger) == []
    for worker in (0, 1):
        merger.add(row(2, 2, epoch=2, time_s=4.0), worker)
    first, second = metrics(merger)
    assert (first.step, first.epoch, first.time_s, first.samples) == (1, 1, 3.0, 0)
    assert first.loss == (3.0 * 1 + 1.0 * 3) / 4  # of each worker the last, by samples
    assert first.values == {"a": 1.0, "b": 2.0}  # worker 0's
    assert is_after_epoch(first)
    assert (second.step, second.epoch, second.loss, second.values) == (2, 2, None, {})


def test_values_logged_after_the_last_epoch_come_at_the_end() -> None:
    merger = Merger(started_s=0.0)
    merger.add(row(1, 1, epoch=1), 0)
    merger.log_behind(1, 0, None, 4.0, {"a": 1.0})
    assert steps(merger) == [1]
    (last,) = metrics(merger, everything=True)
    assert (last.step, last.epoch, last.loss, last.values) == (1, 1, None, {"a": 1.0})
    assert metrics(merger, everything=True) == []
