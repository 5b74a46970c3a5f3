"""Reports the learning rates that ``ReduceLROnPlateau`` sets. The launcher warns if they differ between workers."""

from __future__ import annotations

from functools import wraps
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim.lr_scheduler import ReduceLROnPlateau

from paceline.core.patches import patch_list
from paceline.core.process.process_context import ProcessContext
from paceline.core.restart.script_restart import RunConnection
from paceline.core.steps.call_site import script_call_site
from paceline.protocol.messages import PlateauLearningRateSet

_original_step = ReduceLROnPlateau.step


def patch_plateau_to_report_lrs(context: ProcessContext, worker: RunConnection) -> None:
    """Patches ``ReduceLROnPlateau.step`` to report the new rate to the launcher, even for unwrapped schedulers."""
    # Distinguishes schedulers that are stepped from the same source line.
    scheduler_ids = WeakKeyDictionary[ReduceLROnPlateau, int]()
    counter = count()

    @wraps(_original_step)
    def step(self: ReduceLROnPlateau, metrics: Any, *args: Any, **kwargs: Any) -> None:
        _original_step(self, metrics, *args, **kwargs)
        if self not in scheduler_ids:
            scheduler_ids[self] = next(counter)
        if not worker.is_replaying and not worker.finished:
            call_site, line = script_call_site()
            lr = float(self.optimizer.param_groups[0]["lr"])
            context.channel.send(PlateauLearningRateSet(call_site ^ scheduler_ids[self], self.last_epoch, lr, line))

    patch_list.PLATEAU_RATES.replace("step", step)
