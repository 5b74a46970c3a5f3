"""The state of learning-rate schedulers in checkpoints: whose is saved, and which scheduler gets it back."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim import lr_scheduler

from paceline.core.checkpoint import schedulers
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.params.optimizers import load_settings, settings
from paceline.core.params.packing import Tensors, pack


class Exchange(SimpleNamespace):
    """A wrapped optimizer without hyper-parameters of its own."""

    settings: Any = None

    def own_state(self) -> dict[int, dict[str, Any]]:
        return {}

    def load_settings(self, groups: Any) -> None: ...

    def load_own_state(self, state: dict[int, dict[str, Any]]) -> None: ...


def wrapped() -> Exchange:
    return Exchange(optimizer=optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0, momentum=0.9))


def stepped(scheduler: Any, steps: int) -> Any:
    for _ in range(steps):
        scheduler.optimizer.step()
        scheduler.step()
    return scheduler


def moved(source: ScriptState, dist_optimizer: Exchange, target: ScriptState, its_exchange: Exchange) -> None:
    """Restores in ``target`` what ``source`` has saved."""
    tensors: Tensors = {}
    target.load(source.state([dist_optimizer], tensors), tensors, [its_exchange])


def test_a_scheduler_is_restored_whether_it_is_wrapped_or_not() -> None:
    """Also if the script gives it to ``run.wrap`` only after the checkpoint."""
    for gives in ((False, False), (True, True), (False, True)):
        keepers, dist_optimizers = (ScriptState(), ScriptState()), (wrapped(), wrapped())
        made = [lr_scheduler.StepLR(dist_optimizer.optimizer, 3) for dist_optimizer in dist_optimizers]
        for keeper, scheduler, is_given in zip(keepers, made, gives, strict=True):
            if is_given:
                keeper.add(scheduler)
        stepped(made[0], 5)
        moved(keepers[0], dist_optimizers[0], keepers[1], dist_optimizers[1])
        assert made[1].last_epoch == 5


def test_schedulers_in_a_sequence_are_restored_with_it() -> None:
    def make(dist_optimizer: Exchange) -> lr_scheduler.SequentialLR:
        parts = [
            lr_scheduler.LinearLR(dist_optimizer.optimizer, 0.1, 1.0, 4),
            lr_scheduler.LinearLR(dist_optimizer.optimizer),
        ]
        return lr_scheduler.SequentialLR(dist_optimizer.optimizer, parts, [4])

    one, other = wrapped(), wrapped()
    first, second = stepped(make(one), 6), make(other)
    moved(ScriptState(), one, ScriptState(), other)
    assert pack(second.state_dict(), {}, "") == pack(first.state_dict(), {}, "")


def test_a_scheduler_of_another_class_begins_anew() -> None:
    one, other = wrapped(), wrapped()
    first, second = lr_scheduler.StepLR(one.optimizer, 3), lr_scheduler.ExponentialLR(other.optimizer, 0.9)
    stepped(first, 5)
    moved(ScriptState(), one, ScriptState(), other)
    assert second.last_epoch == 0


def test_a_dropped_scheduler_that_is_still_in_memory_does_not_take_the_place_of_the_newest() -> None:
    one, other = wrapped(), wrapped()
    dropped = stepped(lr_scheduler.StepLR(one.optimizer, 3), 5)
    current, its = stepped(lr_scheduler.StepLR(one.optimizer, 3), 2), lr_scheduler.StepLR(other.optimizer, 3)
    moved(ScriptState(), one, ScriptState(), other)
    assert (dropped.last_epoch, current.last_epoch, its.last_epoch) == (5, 2, 2)


def test_a_checkpoint_of_version_0_1_has_wrapped_schedulers_among_the_objects() -> None:
    dist_optimizer, keeper = wrapped(), ScriptState()
    scheduler = lr_scheduler.StepLR(dist_optimizer.optimizer, 3)
    keeper.add(scheduler)
    state = scheduler.state_dict() | {"last_epoch": 7}
    document = {"objects": [pack(state, {}, "")], "kinds": ["StepLR"], "settings": [None], "own": [{}], "buffers": []}
    keeper.load(document, {}, [dist_optimizer])
    assert scheduler.last_epoch == 7


def test_a_state_that_a_checkpoint_cannot_hold_is_left_out() -> None:
    one, other = wrapped(), wrapped()
    first, second = lr_scheduler.StepLR(one.optimizer, 3), lr_scheduler.StepLR(other.optimizer, 3)
    stepped(first, 5).rule = print
    moved(ScriptState(), one, ScriptState(), other)
    assert second.last_epoch == 0


def test_schedulers_created_before_the_import_are_found() -> None:
    dist_optimizer = wrapped()
    earlier: Any = object.__new__(lr_scheduler.StepLR)
    earlier.__init__(dist_optimizer.optimizer, 3)
    assert schedulers.find([dist_optimizer]) == []
    schedulers.find_earlier()
    assert schedulers.find([dist_optimizer]) == [earlier]


@pytest.mark.parametrize(
    "make",
    [
        lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.9),
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=40),
        lambda optimizer: lr_scheduler.SequentialLR(
            optimizer,
            [lr_scheduler.LinearLR(optimizer, total_iters=5), lr_scheduler.CosineAnnealingLR(optimizer, 20)],
            milestones=[5],
        ),
    ],
)
def test_a_schedule_is_replayed_to_the_rates_that_it_had(make: Callable[[optim.Optimizer], Any]) -> None:
    """Whatever another worker's schedule has set meanwhile, which has taken more steps."""
    expected, restarted = stepped(make(wrapped().optimizer), 12), stepped(make(wrapped().optimizer), 2)
    (outer,) = schedulers.outer(schedulers.find([SimpleNamespace(optimizer=restarted.optimizer)]))
    replay = schedulers.Replay(outer)
    ahead = stepped(make(wrapped().optimizer), 17)
    restarted.load_state_dict(ahead.state_dict())
    load_settings(restarted.optimizer, settings(ahead.optimizer))
    replay.to(12)
    for _ in range(3):
        assert settings(restarted.optimizer) == settings(expected.optimizer)
        stepped(restarted, 1)
        stepped(expected, 1)
