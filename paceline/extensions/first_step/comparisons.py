"""Chooses which gradient checks a worker runs when its script begins to read a loader."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeAlias

from torch import nn

from paceline.core.advice.not_compared import is_comparison_due
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.epochs.stored_variables import RESUMED
from paceline.core.worker.extension import Extension
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.worker import Worker
from paceline.extensions.first_step.first_step import FirstStep, tell_not_compared
from paceline.extensions.first_step.replica_consistency import SameSampleGradient
from paceline.paces import Sync

# A gradient check. Returns None in the worker; in a forked copy of the worker, returns the batches for the script.
BatchComparison: TypeAlias = "Callable[[BatchSharder], Iterator[Any] | None]"


class GradientChecks(Extension):
    def __init__(self, worker: Worker, models: Sequence[nn.Module], notify_user: Callable[[str, str], None]) -> None:
        self._checks = _select_checks(worker, models, notify_user)

    def before_epoch(self, loader: BatchSharder) -> Iterator[Any] | None:
        """May fork a copy of the worker. Returns the batches to train on in that copy, and None in the worker."""
        results = (check(loader) for check in self._checks)
        return next((batches for batches in results if batches is not None), None)


def _select_checks(
    worker: Worker, models: Sequence[nn.Module], tell: Callable[[str, str], None]
) -> list[BatchComparison]:
    """Returns the gradient checks for this worker. Where gradients are averaged but cannot be compared, makes worker 0
    say why at its first step.
    """
    job, runtime = worker.job, worker.runtime
    is_alone = runtime.num_workers == 1
    if not is_comparison_due(job, runtime.num_workers):
        return []
    if restart := runtime.variable_calls.restart:
        if restart == RESUMED and worker.rank == 0:  # no error: the run's first step is past
            worker.before_first_step = partial(tell, "first step not compared: the run is resumed", "compared")
        return []  # if worker 0 was lost before it had compared, the launcher has said so
    if not isinstance(runtime, LocalRuntime) or job.stages > 1 or job.parties:
        if worker.rank == 0:
            why = "worker 0 is not on the coordinator's machine"
            why = "the run has --layout" if job.stages > 1 else "the run has --local-parties" if job.parties else why
            worker.before_first_step = partial(tell_not_compared, worker, why, tell)
        return []
    first = FirstStep(worker, models, tell) if worker.rank == 0 else None
    found: list[BatchComparison] = [] if first is None else [first]
    if first is not None:
        worker.before_first_step = first.before_step
    # Skipped with --assign hash or block: scripts may then keep per-sample state, so workers' gradients may differ.
    if not is_alone and isinstance(job.pace, Sync) and job.data == "shared" and job.assign == "round_robin":
        # This check runs first, so that it is not started inside a process that the other check has forked.
        found.insert(0, SameSampleGradient(worker, runtime, models, first))
    return found
