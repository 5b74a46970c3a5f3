"""Saves and restores the learning-rate schedulers of wrapped optimizers, also those that the script has not wrapped.

A scheduler refers to its optimizer, but torch has no list of an optimizer's schedulers. So this module notes each
scheduler that is created. Importing it before the script runs is enough.
"""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from itertools import count
from typing import Any, Protocol
from weakref import WeakValueDictionary

from torch import optim
from torch.optim.lr_scheduler import LRScheduler

from paceline.core.params.optimizers import load_settings, restore, settings, stepping
from paceline.core.params.packing import Tensors, pack, unpack
from paceline.errors import ConfigError


class HasOptimizer(Protocol):
    """Any object with an ``optimizer``, such as the gradient synchronizer of a wrapped optimizer."""

    @property
    def optimizer(self) -> optim.Optimizer: ...


_numbers = count()
# All live schedulers, in the order of their creation.
_created: WeakValueDictionary[int, LRScheduler] = WeakValueDictionary()


def _create(its_class: type[LRScheduler], *_: Any, **__: Any) -> LRScheduler:
    scheduler: LRScheduler = object.__new__(its_class)
    _created[next(_numbers)] = scheduler
    return scheduler


LRScheduler.__new__ = _create  # type: ignore[method-assign, assignment]


def find_earlier() -> None:
    """Registers the schedulers that were created before this module was imported, as can happen under torchrun."""
    known = set(map(id, _created.values()))
    for item in gc.get_objects():
        if issubclass(type(item), LRScheduler) and id(item) not in known:
            _created[next(_numbers)] = item


def find(dist_optimizers: Sequence[HasOptimizer], given: Sequence[Any] = ()) -> list[LRScheduler]:
    """Returns the schedulers of these wrapped optimizers, and those in ``given``, in the order of their creation."""
    wrapped, others = {id(dist_optimizer.optimizer) for dist_optimizer in dist_optimizers}, set(map(id, given))
    created = [scheduler for reference in _created.valuerefs() if (scheduler := reference()) is not None]
    return [one for one in created if id(one) in others or not wrapped.isdisjoint(_optimizers_of(one))]


def _optimizers_of(scheduler: LRScheduler) -> set[int]:
    optimizer = getattr(scheduler, "optimizer", None)  # not set yet while the scheduler is being created
    return set(map(id, stepping(optimizer))) if isinstance(optimizer, optim.Optimizer) else set()


def state(schedulers: Sequence[LRScheduler], tensors: Tensors) -> list[tuple[str, Any]]:
    """Returns the class and the state of each scheduler, and adds the tensors in it to ``tensors``. The state is None
    if a checkpoint cannot hold it."""
    return [(type(one).__qualname__, _packed(one, tensors, f"schedulers.{i}")) for i, one in enumerate(schedulers)]


def _packed(scheduler: LRScheduler, tensors: Tensors, where: str) -> Any:
    own: Tensors = {}
    try:
        packed = pack(scheduler.state_dict(), own, where)
    except ConfigError:
        return None
    tensors.update(own)
    return packed


def load(schedulers: Sequence[LRScheduler], saved: Sequence[tuple[str, Any]], tensors: Tensors) -> None:
    """Restores the schedulers from their ``saved`` states. Skips a scheduler whose class differs from the saved one."""
    # Match from the newest scheduler backwards: either list may begin with old ones that the script has discarded.
    for scheduler, (name, its_state) in zip(reversed(schedulers), reversed(saved), strict=False):
        if its_state is not None and name == type(scheduler).__qualname__:
            scheduler.load_state_dict(unpack(its_state, tensors))


@contextmanager
def held(schedulers: Sequence[LRScheduler]) -> Iterator[None]:
    """Makes ``step()`` of these schedulers do nothing during the block."""
    own_steps = [vars(one).get("step") for one in schedulers]
    for one in schedulers:
        vars(one)["step"] = wraps(one.step)(lambda *_, **__: None)  # ``needs_nothing`` reads the signature
    try:
        yield
    finally:
        for one, step in zip(schedulers, own_steps, strict=True):
            vars(one).update(step=step) if step is not None else vars(one).pop("step")


_CHANGED = ("lr", "momentum", "betas")  # the settings of an optimizer that torch's schedulers change


def outer(schedulers: Sequence[LRScheduler]) -> list[LRScheduler]:
    """Returns the top-level schedulers whose learning rate depends only on their step count. Leaves out those nested in
    another scheduler, such as ``SequentialLR``.
    """
    inner = {id(part) for one in schedulers for part in getattr(one, "_schedulers", ())}
    own = [one for one in schedulers if id(one) not in inner]
    return [one for one in own if isinstance(getattr(one, "last_epoch", None), int) and needs_nothing(one)]


def needs_nothing(scheduler: LRScheduler) -> bool:
    """True if the scheduler's ``step`` takes no argument, so that its rate depends only on the number of steps."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:  # such as ReduceLROnPlateau, whose ``step`` takes the loss
        return False
    return True


class Replay:
    """Sets a scheduler to a given step count: restores a snapshot taken in ``__init__``, then steps it forward."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._scheduler, self._state, self._steps = scheduler, dict(scheduler.state_dict()), scheduler.last_epoch
        groups = settings(scheduler.optimizer)
        self._rates = [restore({key: group[key] for key in _CHANGED if key in group}) for group in groups]

    def to(self, steps: int) -> None:
        """Rewinds or advances the scheduler to step ``steps``. Cannot rewind past the snapshot taken in
        ``__init__``.
        """
        steps = max(steps, self._steps)
        if self._scheduler.last_epoch == steps:
            return
        self._scheduler.load_state_dict(self._state)
        load_settings(self._scheduler.optimizer, self._rates)
        # Avoids torch's warning that the scheduler steps before the optimizer.
        self._scheduler.optimizer._opt_called = True  # type: ignore[attr-defined]
        for _ in range(steps - self._steps):
            self._scheduler.step()
