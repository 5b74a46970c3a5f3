"""Reports the learning rates that ``ReduceLROnPlateau`` sets. The launcher warns if they differ between workers."""

from __future__ import annotations

from functools import wraps
from itertools import count
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from torch.optim.lr_scheduler import ReduceLROnPlateau

from paceline.core.process.context import Context
from paceline.core.steps.call_site import script_place
from paceline.protocol.messages import Plateau

_usual_step = ReduceLROnPlateau.step


class Training(Protocol):
    """The properties of a worker that say whether it trains now."""

    @property
    def is_replaying(self) -> bool: ...

    @property
    def finished(self) -> bool: ...


def report_rates(context: Context, worker: Training) -> None:
    """Patches ``ReduceLROnPlateau.step``, also of unwrapped schedulers, to report the new rate to the launcher."""
    numbers = WeakKeyDictionary[ReduceLROnPlateau, int]()  # tells schedulers apart that one line steps
    counter = count()

    @wraps(_usual_step)
    def step(self: ReduceLROnPlateau, metrics: Any, *args: Any, **kwargs: Any) -> None:
        _usual_step(self, metrics, *args, **kwargs)
        if self not in numbers:
            numbers[self] = next(counter)
        if not worker.is_replaying and not worker.finished:
            place, line = script_place()
            rate = float(self.optimizer.param_groups[0]["lr"])
            context.channel.send(Plateau(place ^ numbers[self], self.last_epoch, rate, line))

    ReduceLROnPlateau.step = step  # type: ignore[method-assign]
