"""A reference to ``optimizer.step`` from before ``run.wrap`` trains as ``optimizer.step`` itself does."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from torch import Tensor, optim
from torch.utils.data import DataLoader

from paceline.paces import Local
from tests.support.jobs.driver import run_job
from tests.support.jobs.regression import assert_close, loss_of, make_data, make_model

_MODEL = make_model()
_DATA = make_data(24)


class Subclass(optim.SGD):
    def step(self) -> None:  # type: ignore[override]
        super().step()


def train(run: Any, kind: str, *, is_early: bool = True) -> list[Tensor]:
    model = copy.deepcopy(_MODEL)
    optimizer: Any = (Subclass if kind == "subclass" else optim.SGD)(model.parameters(), lr=0.1, momentum=0.5)
    if kind == "scheduler":
        optim.lr_scheduler.StepLR(optimizer, 5)  # replaces ``optimizer.step``
    hook_calls = list[int]()
    optimizer.register_step_post_hook(lambda *_: hook_calls.append(1))
    step = early_step = optimizer.step
    loader = DataLoader(_DATA, 2 if run else 4)
    if run:
        model, optimizer, loader = run.wrap(model, optimizer, loader)
    if kind == "replaced":
        optimizer.step = lambda: early_step()
    if kind == "replaced" or not is_early:
        step = optimizer.step
    for x, y in loader:
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
        step()
    assert kind == "subclass" or len(hook_calls) == 6  # torch itself runs the hooks again in ``super().step()``
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.parametrize("kind", ["plain", "scheduler", "subclass", "replaced"])
def test_early_step_reference_matches_single_process(kind: str) -> None:
    expected = train(None, kind)
    for found in run_job(lambda run: train(run, kind)):
        assert_close(found, expected, 1e-12)


@pytest.mark.parametrize("kind", ["plain", "subclass"])
def test_early_step_reference_matches_late_one_with_local_steps(kind: str) -> None:
    expected, _ = run_job(lambda run: train(run, kind, is_early=False), pace=Local(4))
    for found in run_job(lambda run: train(run, kind), pace=Local(4)):
        assert_close(found, expected, 0)
