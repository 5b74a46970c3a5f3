"""A training script for tests of ``--batches-per-step``, and its oracle: one process that averages the batches of a
step."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.protocol.coordinator import Coordinator
from paceline.protocol.effects import MessageReceived
from paceline.protocol.messages import UserNotice
from tests.support.jobs.driver import run_job

BATCHES_PER_STEP = 4
_GENERATOR = torch.Generator().manual_seed(0)
DATA = TensorDataset(*torch.randn(2, 48, 3, generator=_GENERATOR))
BATCHES = [DATA[start : start + 4] for start in range(0, 48, 4)]


def with_seeded_weights(model: nn.Module) -> nn.Module:
    """Gives the model weights that do not depend on the process's random numbers."""
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=generator))
    return model


class Script:
    """Trains for two epochs of 12 batches. Subclasses change one part each."""

    original: Any = with_seeded_weights(nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 3)))
    epochs = 2

    def __init__(self, run: Any = None) -> None:
        """``run``: None in the oracle."""
        self.run, self.model = run, copy.deepcopy(self.original)
        self.optimizer, self.loader = self.make_optimizer(), self.make_loader()
        if run is not None:
            self.model, self.optimizer, self.loader = run.wrap(self.model, self.optimizer, self.loader)
        self.epoch = 0
        self.prepare()

    def make_optimizer(self) -> Any:
        return optim.SGD(self.model.parameters(), 0.05, momentum=0.9, weight_decay=0.01)

    def make_loader(self) -> Any:
        return DataLoader(DATA, 4)

    def prepare(self) -> None:
        """Called after ``run.wrap``."""

    def loss(self, x: Tensor, y: Tensor) -> Any:
        return (self.model(x) - y).square().mean()

    def before_step(self) -> None: ...

    def after_step(self) -> None: ...

    def after_epoch(self) -> None: ...

    def train_on(self, x: Tensor, y: Tensor) -> None:
        self.optimizer.zero_grad()
        self.loss(x, y).backward()
        self.before_step()
        self.optimizer.step()
        self.after_step()

    def train_epoch(self) -> None:
        for x, y in self.loader:
            self.train_on(x, y)

    def train(self) -> Any:
        for epoch in range(self.epochs):
            self.epoch = epoch
            self.train_epoch()
            self.after_epoch()
        return self.result()

    def result(self) -> Any:
        return flat_values(self.model)

    def train_reference(self, per_step: int = BATCHES_PER_STEP) -> Any:
        """The oracle: averages the finite losses of ``per_step`` batches by their samples, and steps."""
        for epoch in range(self.epochs):
            self.epoch = epoch
            read = list(self.loader)
            for batches in (read[start : start + per_step] for start in range(0, len(read), per_step)):
                losses = [(loss, len(x)) for x, y in batches if (loss := self.loss(x, y)).isfinite()]
                self.optimizer.zero_grad()
                (sum(loss * samples for loss, samples in losses) / sum(samples for _, samples in losses)).backward()
                self.before_step()
                self.optimizer.step()
                self.after_step()
            self.after_epoch()
        return self.result()


def flat_values(model: nn.Module) -> list[float]:
    return [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]


def train_on_workers(script: type[Script], workers: int, **options: Any) -> Any:
    """Returns the script's result, which must be the same on all workers."""
    first, *others = run_job(
        lambda run: script(run).train(), workers=workers, **{"batches_per_step": BATCHES_PER_STEP} | options
    )
    assert others == [first] * len(others), "the workers of one run end with different results"
    return first


def reproducible_result(script: type[Script], workers: Iterable[int] = (1, 3), **options: Any) -> Any:
    """Returns the script's result, which must have the same bits with each number of ``workers``."""
    first, *others = (train_on_workers(script, count, **options) for count in workers)
    assert others == [first] * len(others), "the result depends on the number of workers"
    return first


@contextmanager
def capture_notices() -> Iterator[list[str]]:
    """Collects the warnings and notes that reach the coordinator."""
    notices: list[str] = []
    handle = Coordinator.handle

    def listening(coordinator: Coordinator, event: Any) -> Any:
        if isinstance(event, MessageReceived) and isinstance(event.message, UserNotice):
            notices.append(event.message.text)
        return handle(coordinator, event)

    with patch.object(Coordinator, "handle", listening):
        yield notices
