"""Creates the components of a worker that optimizer steps and epochs share, such as its progress counters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.checkpoint.worker_checkpointer import WorkerCheckpointer
from paceline.core.epochs.batch_gradients import BatchGradients
from paceline.core.epochs.fast_forward import FastForward
from paceline.core.epochs.leases import Leases
from paceline.core.epochs.reconciler import Reconciler
from paceline.core.epochs.script_counters import ScriptCounters
from paceline.core.epochs.stored_variables import StoredVariables
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.synchronizer import StepResult
from paceline.core.process.context import Context
from paceline.core.steps.collectives import Collectives
from paceline.core.steps.period_flush import Periods
from paceline.core.steps.termination import TrainingTermination
from paceline.core.steps.worker_progress import Progress


class WorkerComponents:
    """Holds the components of a worker that optimizer steps and epochs share.

    ``after_synchronizer``: called after the workers have averaged their local steps. ``position`` and ``own_state``
    return, for a checkpoint, all workers' position in the data and this worker's progress.
    """

    def __init__(
        self,
        context: Context,
        keeper: ScriptState,
        collectives: Collectives,
        *,
        after_synchronizer: Callable[[int, StepResult], None],
        position: Callable[[], dict[str, Any]],
        own_state: Callable[[], dict[str, Any]],
    ) -> None:
        self.context = context
        self.dist_optimizers: list[DistOptimizer] = []  # the gradient synchronizer of each wrapped optimizer
        self.stores: list[DistOptimizer] = []
        self.leases: dict[int, Leases] = {}  # loader -> its batch reservations
        self.collectives = collectives
        self.catching_up = FastForward(context, self.dist_optimizers, is_joiner=not self.collectives.takes_part)
        self.progress = Progress(context, self.dist_optimizers)
        self.own_record = ScriptCounters(context, self.dist_optimizers, self.progress, self.catching_up, keeper)
        self.batch_gradients = BatchGradients(context, self.dist_optimizers) if context.job.batches_per_step else None
        self.saving = WorkerCheckpointer(context, self.dist_optimizers, keeper, position=position, own_state=own_state)
        self.ending = TrainingTermination(context, self.dist_optimizers, self.progress, self.saving)
        self.settling = Reconciler(context, self.dist_optimizers, self.stores, self.leases)
        self.stored_variables = StoredVariables(context, self.catching_up, self.progress, self.settling, self.leases)
        self.saving.file_of_variables = self.stored_variables.for_checkpoint
        self.periods = Periods(context, self.dist_optimizers, self.progress, self.ending, after_synchronizer)
