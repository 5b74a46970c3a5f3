"""A scheduler that steps after each batch has the same count on all workers, although some have fewer batches."""

from __future__ import annotations

import copy
import gc
import weakref

import pytest
import torch
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from paceline.paces import parse_pace
from tests.support.jobs.driver import run_job

pytestmark = pytest.mark.shared_memory
EPOCHS = 4


def linear_decay(optimizer, total):
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)


def chain(optimizer, total):
    return lr_scheduler.ChainedScheduler([lr_scheduler.ExponentialLR(optimizer, 0.9), lr_scheduler.LinearLR(optimizer)])


def wrap_all(run, num_batches):
    model = nn.Linear(1, 1)
    return run.wrap(
        model, optim.SGD(model.parameters(), lr=0.01), DataLoader(torch.ones(num_batches, 1), drop_last=True)
    )


def take_step(model, optimizer, x):
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()


def rates_after_epochs(pace, *, schedule=linear_decay, is_wrapped=True, num_batches=7, **options):
    def body(run):
        model, optimizer, loader = wrap_all(run, num_batches)
        scheduler = schedule(optimizer, EPOCHS * len(loader))
        if is_wrapped:
            run.wrap(scheduler)
        run.barrier()  # workers are threads here, so a slow one's scheduler would count as created during training
        rates = []
        for _ in range(EPOCHS):
            for x in loader:
                take_step(model, optimizer, x)
                scheduler.step()
            rates.append(optimizer.param_groups[0]["lr"])
        return rates

    return run_job(body, pace=parse_pace(pace), **options)


def single_process_rates(schedule, length):
    optimizer = optim.SGD([nn.Parameter(torch.zeros(()))], lr=0.01)
    scheduler, rates = schedule(optimizer, EPOCHS * length), []
    for _ in range(EPOCHS * length):
        optimizer.step()
        scheduler.step()
        rates.append(optimizer.param_groups[0]["lr"])
    return rates[length - 1 :: length]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("is_wrapped", [True, False])
@pytest.mark.parametrize("pace", ["local:2", "sync", "overlap:2", "quorum:1", "bounded:1", "async", "async:2"])
def test_worker_without_last_batch_has_rate_of_single_process(pace, is_wrapped, is_remote):
    rates = rates_after_epochs(pace, is_wrapped=is_wrapped, assign="round_robin", elsewhere=is_remote)
    assert rates == [single_process_rates(linear_decay, 4)] * 2


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "local:3"])
@pytest.mark.parametrize("assign", ["hash", "block", "lease"])
def test_schedule_ends_with_run_at_every_assignment(assign, pace):
    assert rates_after_epochs(pace, num_batches=25, assign=assign) == [single_process_rates(linear_decay, 13)] * 2


@pytest.mark.slow
def test_chained_schedulers_follow_run():
    assert rates_after_epochs("sync", schedule=chain, is_wrapped=False) == [single_process_rates(chain, 4)] * 2


@pytest.mark.slow
def test_first_evaluation_in_training_mode_does_not_hide_schedule():
    def body(run):
        model, optimizer, loader = wrap_all(run, 7)
        validation = run.wrap(DataLoader(torch.ones(4, 1)))
        scheduler, counts = linear_decay(optimizer, 100), []
        for _ in range(EPOCHS):
            for x in loader:
                take_step(model, optimizer, x)
                scheduler.step()
            counts.append(scheduler.last_epoch)
            for x in validation:
                model(x)
        return counts

    assert run_job(body) == [[4, 8, 12, 16]] * 2


@pytest.mark.parametrize("place", ["before_step", "before_scheduler", "after_scheduler"])
def test_break_adds_no_scheduler_steps(place):
    def body(run):
        model, optimizer, loader = wrap_all(run, 20)
        scheduler, num_calls = linear_decay(optimizer, 100), 0
        for _ in range(EPOCHS):
            for index, x in enumerate(loader):
                if (index, place) == (4, "before_step"):
                    break
                take_step(model, optimizer, x)
                if (index, place) == (4, "before_scheduler"):
                    break
                scheduler.step()
                num_calls += 1
                assert scheduler.last_epoch == num_calls
                if index == 4:
                    break
        return scheduler.last_epoch - num_calls

    assert run_job(body) == [0, 0]


def test_unwrapped_scheduler_is_saved_copied_and_freed():
    def body(run):
        model, optimizer, loader = wrap_all(run, 6)
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
        keys = set(scheduler.state_dict())
        for x in loader:
            take_step(model, optimizer, x)
            scheduler.step()
            assert set(scheduler.state_dict()) == keys
            assert set(vars(copy.copy(scheduler))) == keys | {"optimizer"}
        reference = weakref.ref(scheduler)
        del scheduler
        return reference()

    gc.disable()
    try:
        assert run_job(body) == [None, None]
    finally:
        gc.enable()
