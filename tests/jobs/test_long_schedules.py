"""A schedule that is counted from the undivided data gets one warning; a correct one gets none."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from tests.support.jobs.driver import run_job
from tests.support.jobs.step_scripts import capture_notices

# One worker has a batch less in each epoch, so rates that follow the script's own count differ.
pytestmark = [pytest.mark.shared_memory, pytest.mark.replicas_may_differ]
SAMPLES, BATCH, EPOCHS = 66, 4, 3
STEPS = EPOCHS * math.ceil(SAMPLES / BATCH)  # of one process


def collect_warnings(rate: Callable[[Any], float], *, by_scheduler: bool = False, **options: Any) -> list[str]:
    """Trains with ``rate(now)`` before each step, and returns the warnings."""

    def body(run: Any) -> None:
        model = nn.Linear(2, 1)
        optimizer = optim.SGD(model.parameters(), lr=0.01)
        data = torch.linspace(0, 1, 2 * SAMPLES).view(-1, 2)
        _, _, loader = run.wrap(model, optimizer, DataLoader(data, batch_size=BATCH))
        now = SimpleNamespace(step=0, seen=0, epoch=0, loader=loader, run=run)
        scheduler = LambdaLR(optimizer, lambda _: rate(now)) if by_scheduler else None
        for now.epoch in range(EPOCHS):
            for x in loader:
                if scheduler is None:
                    optimizer.param_groups[0]["lr"] = 0.01 * rate(now)
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                now.step, now.seen = now.step + 1, now.seen + len(x)
                if scheduler is not None:
                    scheduler.step()
            len(loader)  # as for the epoch's mean loss

    with capture_notices() as warnings:
        run_job(body, **options)
    return [text for text in warnings if "learning rate" in text]


def cosine(part: float) -> float:
    return (1 + math.cos(math.pi * part)) / 2


TOO_LONG = {
    "by the loader before the wrap": (lambda now: (1 - now.step / STEPS) ** 0.9, "falls over 51 steps"),
    "by the dataset": (lambda now: 1 - now.step / (EPOCHS * (SAMPLES // BATCH)), "falls over 48 steps"),
    "by samples seen": (lambda now: 1 - now.seen / (EPOCHS * SAMPLES), "falls over "),
    "after a warm-up": (lambda now: min(now.step / 3, (STEPS - now.step) / (STEPS - 3)), "falls over 51 steps"),
    "a cosine": (lambda now: cosine(now.step / STEPS), "when training ended"),
}
CORRECT = {
    "by the wrapped loader": lambda now: 1 - now.step / (EPOCHS * 9 + 0 * len(now.loader)),
    "by the wrapped loader, to a floor": lambda now: 1 - now.step / (STEPS + 0 * len(now.loader)),
    "by the number of workers": lambda now: 1 - now.step * now.run.num_workers / (2 * STEPS),
    "a fixed length that is reached": lambda now: cosine(now.step / 27),
    "by epoch": lambda now: 1 - now.epoch / (2 * EPOCHS),
    "constant": lambda now: 1.0,
    "lowered now and then": lambda now: 0.5 ** (now.step // 5),
    "exponential": lambda now: 0.99**now.step,
    "an inverse square root": lambda now: (now.step + 1) ** -0.5,
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("by_scheduler", [False, True])
@pytest.mark.parametrize("schedule", TOO_LONG)
def test_too_long_schedule_warns(schedule: str, by_scheduler: bool) -> None:
    rate, words = TOO_LONG[schedule]
    (text,) = collect_warnings(rate, by_scheduler=by_scheduler)
    assert words in text
    assert "--split-batches" in text


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("schedule", CORRECT)
def test_correct_schedule_does_not_warn(schedule: str) -> None:
    assert not collect_warnings(CORRECT[schedule])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("options", [{"split_batches": True}, {"workers": 1}, {"steps": 12}])
def test_no_warning_if_step_count_is_kept_or_chosen(options: dict[str, Any]) -> None:
    assert not collect_warnings(lambda now: 1 - now.step / STEPS, **options)
