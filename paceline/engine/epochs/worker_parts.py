"""Creates the components of a worker that optimizer steps and epochs share, such as its progress counters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paceline.engine.checkpoint.keeping import Keeper
from paceline.engine.checkpoint.saving import Saving
from paceline.engine.epochs.batch_gradients import BatchGradients
from paceline.engine.epochs.catching_up import CatchingUp
from paceline.engine.epochs.leases import Leases
from paceline.engine.epochs.own_record import OwnRecord
from paceline.engine.epochs.settling import Settling
from paceline.engine.epochs.stored_variables import StoredVariables
from paceline.engine.exchange.exchange import Exchange
from paceline.engine.exchange.meeting import Round
from paceline.engine.process.context import Context
from paceline.engine.steps.collectives import Collectives
from paceline.engine.steps.ending import Ending
from paceline.engine.steps.periods import Periods
from paceline.engine.steps.worker_progress import Progress


class Parts:
    """Holds the components of a worker that optimizer steps and epochs share.

    ``after_meeting``: called after the workers have averaged their local steps. ``position`` and ``own_state`` return,
    for a checkpoint, all workers' position in the data and this worker's progress.
    """

    def __init__(
        self,
        context: Context,
        keeper: Keeper,
        collectives: Collectives,
        *,
        after_meeting: Callable[[int, Round], None],
        position: Callable[[], dict[str, Any]],
        own_state: Callable[[], dict[str, Any]],
    ) -> None:
        self.context = context
        self.exchanges: list[Exchange] = []  # the gradient synchronizer of each wrapped optimizer
        self.stores: list[Exchange] = []
        self.leases: dict[int, Leases] = {}  # loader -> its batch reservations
        self.collectives = collectives
        self.catching_up = CatchingUp(context, self.exchanges, is_newcomer=not self.collectives.takes_part)
        self.progress = Progress(context, self.exchanges)
        self.own_record = OwnRecord(context, self.exchanges, self.progress, self.catching_up, keeper)
        self.batch_gradients = BatchGradients(context, self.exchanges) if context.job.batches_per_step else None
        self.saving = Saving(context, self.exchanges, keeper, position=position, own_state=own_state)
        self.ending = Ending(context, self.exchanges, self.progress, self.saving)
        self.settling = Settling(context, self.exchanges, self.stores, self.leases)
        self.stored_variables = StoredVariables(context, self.catching_up, self.progress, self.settling, self.leases)
        self.saving.file_of_variables = self.stored_variables.for_checkpoint
        self.periods = Periods(context, self.exchanges, self.progress, self.ending, after_meeting)
