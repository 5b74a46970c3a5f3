"""Ordinary training loops and schedulers. As a program, it writes all their results to the file that it is given.

Releases run this file too, with their own ``tests.support``. So it imports only what they all have.
"""

import itertools
import json
import math
import sys
import threading
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from paceline.paces import parse_pace
from tests.support.jobs.driver import run_job

EPOCHS = 4
RATE = 0.05
ACCUMULATED = 3  # batches in a step
# Samples and assignment. The two workers get 8 and 8 batches, 7 and 6, 9 and 8, or 5 and 10.
SHARDS = {"even": (32, "round_robin"), "7+6": (26, "round_robin"), "9+8": (34, "round_robin"), "hash": (32, "hash")}
PACES = ("sync", "local:2")
LOOPS = {}
_IMPORT_LOCK = threading.Lock()  # a lazy module cannot be imported by two threads at once


def loop(function):
    LOOPS[function.__name__] = function
    return function


class Training:
    """One worker's model and data. Records the rate of each step."""

    def __init__(self, run, num_samples):
        self.run = run
        self.weights = []
        self.rates = []
        self.optimizer = self.add_optimizer()
        samples = torch.arange(num_samples, dtype=torch.float64).sin() + 2
        self.loader = run.wrap(DataLoader(samples, 2, drop_last=True))

    def add_optimizer(self):
        model = nn.ParameterList([torch.zeros(1, dtype=torch.float64)])
        self.weights.append(model[0])
        return self.run.wrap(model, optim.SGD(model.parameters(), RATE, momentum=0.5))[1]

    def decay(self, total, optimizer=None):
        return lr_scheduler.LambdaLR(optimizer or self.optimizer, lambda step: max(1 - step / total, 0))

    def epochs(self):
        self.run.barrier()  # workers are threads, so a slow one's scheduler would count as created during training
        return range(EPOCHS)

    def backward(self, batch):
        ((sum(self.weights) - batch).square().mean() / 8).backward()

    def step(self):
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        self.optimizer.step()
        self.optimizer.zero_grad()

    def train(self, batch):
        self.backward(batch)
        self.step()

    def train_epochs(self, after_batch):
        for _ in self.epochs():
            for batch in self.loader:
                self.train(batch)
                after_batch()

    def train_with(self, scheduler):
        self.train_epochs(lambda: scheduler.step())

    def accumulate(self, is_step_due, scheduler):
        """``is_step_due`` gets the batch's number in its epoch, from 1."""
        for _ in self.epochs():
            for number, batch in enumerate(self.loader, 1):
                self.backward(batch)
                if is_step_due(number):
                    self.step()
                    scheduler.step()

    def set_rate(self, factor):
        self.optimizer.param_groups[0]["lr"] = RATE * max(factor, 0)


# --- a scheduler that steps after each batch ---


@loop
def batch_linear(t):
    t.train_with(t.decay(EPOCHS * len(t.loader)))


@loop
def batch_wrapped_one_cycle(t):
    t.train_with(t.run.wrap(lr_scheduler.OneCycleLR(t.optimizer, RATE, epochs=EPOCHS, steps_per_epoch=len(t.loader))))


@loop
def batch_exponential(t):
    t.train_with(lr_scheduler.ExponentialLR(t.optimizer, 0.95))


@loop
def batch_sequential(t):
    warm_up = lr_scheduler.LinearLR(t.optimizer, 0.1, total_iters=10)
    cosine = lr_scheduler.CosineAnnealingLR(t.optimizer, EPOCHS * len(t.loader) - 10)
    t.train_with(lr_scheduler.SequentialLR(t.optimizer, [warm_up, cosine], [10]))


@loop
def batch_transformers(t):
    with _IMPORT_LOCK:
        from transformers import get_scheduler

    t.train_with(get_scheduler("cosine", t.optimizer, num_warmup_steps=3, num_training_steps=EPOCHS * len(t.loader)))


@loop
def batch_dataclass(t):
    @dataclass
    class Decay(lr_scheduler.LRScheduler):
        optimizer: optim.Optimizer
        total: int

        def __post_init__(self):
            super().__init__(self.optimizer)

        def get_lr(self):
            return [RATE * (1 - self.last_epoch / self.total)]

    t.train_with(Decay(t.optimizer, EPOCHS * len(t.loader)))


@loop
def batch_step_with_result(t):
    class Decay(lr_scheduler.ExponentialLR):
        def step(self):
            super().step()
            return self.get_last_lr()[0]

    scheduler = Decay(t.optimizer, 0.95)
    t.train_epochs(lambda: float(scheduler.step()))


@loop
def batch_two_optimizers(t):
    second = t.add_optimizer()
    schedulers = t.decay(EPOCHS * len(t.loader)), lr_scheduler.ExponentialLR(second, 0.9)

    def after_batch():
        second.step()
        second.zero_grad()
        for scheduler in schedulers:
            scheduler.step()

    t.train_epochs(after_batch)


@loop
def break_in_each_epoch(t):
    scheduler = t.decay(EPOCHS * 5)
    for _ in t.epochs():
        for index, batch in enumerate(t.loader):
            if index == 5:
                break
            t.train(batch)
            scheduler.step()


# --- warm-ups ---


@loop
def warm_up_counted(t):
    scheduler = lr_scheduler.LambdaLR(t.optimizer, lambda step: (step + 1) / 21)
    t.train_epochs(lambda: len(t.rates) <= 20 and scheduler.step())


@loop
def warm_up_by_last_epoch(t):
    scheduler = lr_scheduler.LambdaLR(t.optimizer, lambda step: (step + 1) / 21)
    t.train_epochs(lambda: scheduler.last_epoch < 20 and scheduler.step())


@loop
def warm_up_in_first_epoch(t):
    decay = lr_scheduler.StepLR(t.optimizer, 2)
    warm_up = lr_scheduler.LinearLR(t.optimizer, 0.1, total_iters=len(t.loader) - 1)
    for epoch in t.epochs():
        for batch in t.loader:
            t.train(batch)
            if epoch == 0:
                warm_up.step()
        decay.step()


# --- a scheduler that steps once in an epoch ---


@loop
def epoch_cosine(t):
    scheduler = lr_scheduler.CosineAnnealingLR(t.optimizer, EPOCHS)
    for _ in t.epochs():
        for batch in t.loader:
            t.train(batch)
        scheduler.step()


@loop
def epoch_at_last_batch(t):
    scheduler = t.decay(EPOCHS)
    for _ in t.epochs():
        for index, batch in enumerate(t.loader):
            t.train(batch)
            if index + 1 == len(t.loader):
                scheduler.step()


@loop
def epoch_plateau(t):
    scheduler = lr_scheduler.ReduceLROnPlateau(t.optimizer, factor=0.5, patience=0)
    for _ in t.epochs():
        for batch in t.loader:
            t.train(batch)
        scheduler.step(t.run.mean(t.weights[0].item()))


# --- gradient accumulation ---


@loop
def accumulate_without_last_batch(t):
    t.accumulate(lambda number: number % ACCUMULATED == 0, t.decay(EPOCHS * (len(t.loader) // ACCUMULATED)))


@loop
def accumulate_with_last_batch(t):
    scheduler = t.decay(EPOCHS * math.ceil(len(t.loader) / ACCUMULATED))
    t.accumulate(lambda number: number % ACCUMULATED == 0 or number == len(t.loader), scheduler)


@loop
def accumulate_by_global_counter(t):
    counter = itertools.count(1)
    t.accumulate(lambda _: next(counter) % ACCUMULATED == 0, t.decay(EPOCHS * len(t.loader) // ACCUMULATED))


@loop
def accumulate_with_step_after_loop(t):
    scheduler = t.decay(EPOCHS * math.ceil(len(t.loader) / ACCUMULATED))
    for _ in t.epochs():
        for number, batch in enumerate(t.loader, 1):
            t.backward(batch)
            if number % ACCUMULATED == 0:
                t.step()
                scheduler.step()
        if number % ACCUMULATED:
            t.step()
            scheduler.step()
        t.run.barrier()


@loop
def early_length_finds_last_batch(t):
    length = len(t.loader)
    for _ in t.epochs():
        for index, batch in enumerate(t.loader):
            t.backward(batch)
            if (index + 1) % ACCUMULATED == 0 or index + 1 == length:
                t.step()


# --- schedules that keep the worker's own count ---


@loop
def fractional_epoch(t):
    scheduler = lr_scheduler.CosineAnnealingWarmRestarts(t.optimizer, EPOCHS)
    for epoch in t.epochs():
        for index, batch in enumerate(t.loader):
            t.train(batch)
            scheduler.step(epoch + index / len(t.loader))


@loop
def own_scheduler(t):
    class Decay:
        def __init__(self, total):
            self.total = total
            self.count = 0

        def step(self):
            self.count += 1
            t.set_rate(1 - self.count / self.total)

    t.train_with(Decay(EPOCHS * len(t.loader)))


@loop
def own_rates_by_run_step(t):
    total = EPOCHS * len(t.loader)
    t.train_epochs(lambda: t.set_rate(1 - t.run.step / total))


CASES = ["-".join(words) for words in itertools.product(LOOPS, SHARDS, PACES)]


def run_case(case):
    """Returns a line for each worker. Its numbers have so few digits that all machines compute the same."""
    name, shards, pace = case.split("-")
    num_samples, assign = SHARDS[shards]

    def body(run):
        training = Training(run, num_samples)
        LOOPS[name](training)
        run.barrier()
        rates = training.rates
        last = training.optimizer.param_groups[0]["lr"]
        return f"{len(rates)} steps, rates {sum(rates):.9f}, last {last:.9f}, weight {sum(training.weights).item():.7f}"

    return run_job(body, assign=assign, pace=parse_pace(pace), seed=0)


def _run_case_of_release(case):
    try:
        return run_case(case)
    except (TypeError, ValueError) as error:
        return [f"{type(error).__name__}: {error}"]


if __name__ == "__main__":
    replica_warnings = sys.modules.get("tests.support.replica_warnings")  # since 0.6.0
    with replica_warnings.expected() if replica_warnings else nullcontext():
        rows = [f"{json.dumps(case)}: {json.dumps(_run_case_of_release(case))}" for case in CASES]
    Path(sys.argv[1]).write_text("{\n" + ",\n".join(rows) + "\n}\n")
