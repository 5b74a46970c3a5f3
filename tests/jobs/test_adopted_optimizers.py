"""An optimizer of a wrapped model trains as if the script had wrapped it too. One of meta-learning stays free."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader

from paceline.errors import ConfigError
from paceline.paces import Local, Pace, Sync
from tests.support import replica_warnings
from tests.support.jobs.driver import run_job
from tests.support.jobs.regression import assert_close, loss_of, make_data, make_model

_MODEL = make_model()
_DATA = make_data(24)


class Script:
    """Has wrapped its model, its loader, and an optimizer for the last parameter. ``run``: None for one process."""

    def __init__(self, run: Any) -> None:
        self.model = copy.deepcopy(_MODEL).requires_grad_(False)
        head = [*self.model.parameters()][-1].requires_grad_()
        self.optimizer: optim.Optimizer = optim.SGD([head], lr=0.1)
        self.spare = optim.Adam(self.model.parameters(), lr=0.01)
        self.loader = DataLoader(_DATA, 2 if run else 4)
        if run:
            _, _, self.loader = run.wrap(self.model, self.optimizer, self.loader)

    def step(self, x: Tensor, y: Tensor) -> None:
        self.optimizer.zero_grad()
        loss_of(self.model, x, y).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.optimizer.step()

    def train(self) -> list[Tensor]:
        for x, y in self.loader:
            self.step(x, y)
        return [parameter.detach().clone() for parameter in self.model.parameters()]

    def unfreeze(self) -> None:
        self.optimizer = optim.Adam(self.model.requires_grad_().parameters(), lr=0.01)


def create_between_epochs(script: Script) -> None:
    script.unfreeze()


def create_within_epoch(script: Script) -> None:
    for index, (x, y) in enumerate(script.loader):
        if index == 3:
            script.unfreeze()
        script.step(x, y)


def use_one_from_before_wrap(script: Script) -> None:
    script.model.requires_grad_()
    script.optimizer = script.spare


def use_one_from_before_wrap_for_same_parameters(script: Script) -> None:
    script.optimizer = script.spare


def discard_one(script: Script) -> None:
    script.unfreeze()
    optim.lr_scheduler.StepLR(script.optimizer, 1)  # makes a reference cycle
    script.unfreeze()


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        create_between_epochs,
        create_within_epoch,
        use_one_from_before_wrap,
        use_one_from_before_wrap_for_same_parameters,
        discard_one,
    ],
)
def test_later_optimizer_matches_single_process(change: Callable[[Script], None], elsewhere: bool) -> None:
    def body(run: Any) -> list[Tensor]:
        script = Script(run)
        script.train()
        change(script)
        weights = script.train()
        assert run is None or len(run.worker.dist_optimizers) == 2
        return weights

    expected = body(None)
    for found in run_job(body, elsewhere=elsewhere):
        assert_close(found, expected, 1e-9)


def test_later_optimizer_with_local_steps_matches_wrapped_one() -> None:
    def body(run: Any, *, is_wrapped: bool) -> list[Tensor]:
        script = Script(run)
        script.train()
        script.unfreeze()
        if is_wrapped:
            run.wrap(script.optimizer)
        script.train()
        run.wrap(script.optimizer)  # changes nothing
        return script.train()

    expected, _ = run_job(lambda run: body(run, is_wrapped=True), pace=Local(4))
    for found in run_job(lambda run: body(run, is_wrapped=False), pace=Local(4)):
        assert_close(found, expected, 0)


@pytest.mark.parametrize("adapts_copy", [True, False])
def test_inner_optimizer_of_meta_learning_stays_free(adapts_copy: bool) -> None:
    def body(run: Any) -> int:
        model = copy.deepcopy(_MODEL)
        _, outer, loader = run.wrap(model, optim.SGD(model.parameters(), lr=0.1), DataLoader(_DATA, 2))
        for _ in range(2):
            for x, y in loader:
                start = copy.deepcopy(model)
                adapted = copy.deepcopy(model) if adapts_copy else model
                inner = optim.SGD(adapted.parameters(), lr=0.1)
                inner.zero_grad()
                loss_of(adapted, x, y).backward()
                inner.step()
                with torch.no_grad():
                    for parameter, old, new in zip(*(m.parameters() for m in (model, start, adapted)), strict=True):
                        parameter.grad = old - new
                        parameter.copy_(old)
                outer.step()
        return len(run.worker.dist_optimizers)

    assert run_job(body) == [1, 1]


def train_second_model(run: Any, before_step: Callable[[nn.Module, nn.Module], object] = lambda *_: True) -> None:
    """Steps an unwrapped copy of the model in each batch for which ``before_step`` returns a true value."""
    script = Script(run)
    second = copy.deepcopy(_MODEL)
    optimizer = optim.SGD(second.parameters(), lr=0.1)
    for x, y in script.loader:
        if before_step(second, script.model):
            optimizer.zero_grad()
            loss_of(second, x, y).backward()
            optimizer.step()
        script.step(x, y)


def clamp(second: nn.Module, _: nn.Module) -> object:
    return [parameter.data.clamp_(-0.01, 0.01) for parameter in second.parameters()]


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("habit", ["none", "clamps", "reads its rank"])
def test_second_model_that_is_not_wrapped_is_found(habit: str, elsewhere: bool) -> None:
    def body(run: Any) -> None:
        train_second_model(run, clamp if habit == "clamps" else lambda *_: habit == "none" or run.rank >= 0)

    with replica_warnings.expected() as warnings:
        run_job(body, elsewhere=elsewhere)
    assert len(warnings) == 1
    assert "have different unwrapped models before step" in warnings[0]


@pytest.mark.parametrize("pace", [Sync(), Local(4)], ids=str)
def test_second_model_stays_free_if_it_is_reset(pace: Pace) -> None:
    run_job(lambda run: train_second_model(run, lambda own, model: own.load_state_dict(model.state_dict())), pace=pace)


def test_second_model_stays_free_on_one_worker_or_if_it_begins_differently() -> None:
    run_job(lambda run: train_second_model(run, lambda *_: run.is_main))
    run_job(lambda run: train_second_model(run, lambda own, _: [*own.parameters()][-1].data.add_(run.rank) is not None))


def test_one_worker_can_fine_tune_alone_on_other_data() -> None:
    def body(run: Any) -> int:
        script = Script(run)
        script.train()
        if run.is_main:
            optimizer = optim.SGD(script.model.requires_grad_().parameters(), lr=0.1)
            loss_of(script.model, *_DATA[:4]).backward()
            optimizer.step()
        return len(run.worker.dist_optimizers)

    assert run_job(body) == [1, 1]


def test_later_optimizer_that_workers_cannot_share_is_refused() -> None:
    def body(run: Any) -> None:
        script = Script(run)
        script.train()
        optimizer = optim.LBFGS(script.model.requires_grad_().parameters())
        for x, y in script.loader:
            optimizer.step(lambda x=x, y=y: loss_of(script.model, x, y))

    with pytest.raises(ConfigError, match="LBFGS is not supported"):
        run_job(body)


def test_sync_batch_norm_is_refused_with_several_workers() -> None:
    def body(run: Any) -> None:
        run.wrap(nn.Sequential(nn.SyncBatchNorm(2)))

    run_job(body, workers=1)
    with pytest.raises(ConfigError, match="SyncBatchNorm"):
        run_job(body)
