"""Warns if a restarted worker with local steps has got no optimizer state from a peer, a checkpoint or its own file."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import optim

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.errors import format_warning
from paceline.protocol.messages import SHOW_ONCE


def find_emptied_optimizers(dist_optimizers: Sequence[DistOptimizerBase]) -> list[optim.Optimizer]:
    """Returns the optimizers that have stepped, but have no state. Call it before a restarted worker's first step. A
    remote worker does not know which optimizers have stepped."""
    return [
        each.optimizer
        for each in dist_optimizers
        if each.period.takes_local_steps
        and not any(each.optimizer.state.values())
        and (not isinstance(each, DistOptimizer) or each.step)
    ]


def warn_of_lost_state(emptied: list[optim.Optimizer], show_notice: Callable[[str, str], None]) -> None:
    """Call it after each step, since only a step shows whether an optimizer has any state. Shortens ``emptied``."""
    for optimizer in [each for each in emptied if any(each.state.values())]:
        emptied.remove(optimizer)
        show_notice(
            format_warning(
                f"the state of the optimizer {type(optimizer).__name__} is lost, and starts over",
                why="with local steps, each worker has its own state, and no worker is left to copy it from",
                fix="start again with --restarts 0: a crash then ends the run, and paceline resume continues from a "
                "checkpoint",
            ),
            SHOW_ONCE,
        )
