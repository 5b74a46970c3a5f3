"""A schedule that cannot follow the run gets a warning if it ends early or late. Other schedules get none."""

from __future__ import annotations

import pytest
from torch.optim.lr_scheduler import CosineAnnealingWarmRestarts

from paceline.protocol.differences import SCHEDULE_ENDED_EARLY
from tests.support.jobs.driver import run_job
from tests.support.jobs.step_scripts import capture_notices
from tests.support.released_loops import loops
from tests.support.released_loops.loops import EPOCHS

pytestmark = [pytest.mark.shared_memory, pytest.mark.replicas_may_differ]


def collect_warnings(script, assign="hash", num_samples=32, **options):
    """By hash, the workers get 5 and 10 batches of a loader whose length is 8."""
    with capture_notices() as notices:
        run_job(lambda run: script(loops.Training(run, num_samples)), assign=assign, **options)
    return {text for text in notices if "schedule" in text}


def counter_as_argument(t):
    scheduler = CosineAnnealingWarmRestarts(t.optimizer, EPOCHS * len(t.loader))
    t.train_epochs(lambda: scheduler.step(len(t.rates)))


def prefetching(t):
    scheduler = t.decay(EPOCHS * len(t.loader))
    for _ in t.epochs():
        batches = iter(t.loader)
        upcoming = next(batches)
        while upcoming is not None:
            batch, upcoming = upcoming, next(batches, None)
            t.train(batch)
            scheduler.step()


def fraction_of_early_length(t):
    length = len(t.loader)
    for epoch in t.epochs():
        for index, batch in enumerate(t.loader):
            t.set_rate(1 - (epoch + index / length) / EPOCHS)
            t.train(batch)


def endless_decay(t):
    length = len(t.loader)
    for epoch in t.epochs():
        for index, batch in enumerate(t.loader):
            t.train(batch)
            t.set_rate(len(t.rates) ** -0.5)
            print(epoch * length + index, "of", EPOCHS * length)


def count_and_length_within_loop(t):
    t.train_epochs(lambda: t.set_rate(1 - len(t.rates) / (EPOCHS * len(t.loader))))


def warm_up_from_zero(t):
    t.set_rate(0)
    t.train_epochs(lambda: t.set_rate(len(t.rates) > 12))


OWN_COUNTS = [
    loops.own_scheduler,
    loops.own_rates_by_run_step,
    counter_as_argument,
    prefetching,
    fraction_of_early_length,
]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("script", OWN_COUNTS)
def test_own_count_with_unequal_shards_warns(script, is_remote):
    (warning,) = collect_warnings(script, elsewhere=is_remote)
    assert "too early or too late" in warning


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("assign", ["round_robin", "lease"])
@pytest.mark.parametrize("script", OWN_COUNTS)
def test_own_count_with_one_batch_less_does_not_warn(script, assign):
    assert not collect_warnings(script, assign, 34)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "script",
    [
        loops.batch_linear,
        loops.fractional_epoch,
        loops.epoch_at_last_batch,
        endless_decay,
        count_and_length_within_loop,
        warm_up_from_zero,
    ],
)
def test_right_schedule_with_unequal_shards_does_not_warn(script):
    assert not collect_warnings(script)


@pytest.mark.slow
def test_rate_zero_is_reported_only_if_longer_epochs_cause_it():
    def is_reported(script, assign):
        with capture_notices() as notices:
            run_job(lambda run: script(loops.Training(run, 32)), assign=assign)
        return SCHEDULE_ENDED_EARLY.what in notices

    assert is_reported(loops.own_scheduler, "hash")
    assert not is_reported(lambda t: t.train_with(t.decay(20)), "round_robin")
    assert not is_reported(lambda t: t.train_with(t.decay(2 * len(t.loader))), "hash")
