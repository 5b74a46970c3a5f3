"""Chooses which gradient checks a worker runs when its script begins to read a loader."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias

from torch import nn

from paceline.data.dealing import Dealing
from paceline.engine.worker.local_seat import LocalSeat
from paceline.engine.worker.worker import Worker
from paceline.first_step.first_step import FirstStep
from paceline.first_step.same_samples import SameSampleGradient
from paceline.paces import Sync

# A gradient check. Returns None in the worker; in a forked copy of the worker, returns the batches for the script.
BatchComparison: TypeAlias = "Callable[[Dealing], Iterator[Any] | None]"


def comparisons(worker: object, models: Sequence[nn.Module], tell: Callable[[str, str], None]) -> list[BatchComparison]:
    """Returns the gradient checks for this worker. There are none if the script runs as a plain single process, or on
    another host than the coordinator.
    """
    if not isinstance(worker, Worker) or not isinstance(worker.seat, LocalSeat):
        return []
    job, context = worker.job, worker.seat.context
    is_new = context.resume is None and not context.board.deaths[worker.rank]
    is_alone = worker.seat.num_workers == 1
    averages = not is_alone or (job.batches_per_step or 1) > 1
    if not averages or not is_new or job.stages > 1 or job.parties or job.check_first_step == "off":
        return []
    if worker.seat.rows.followed and not isinstance(job.pace, Sync):
        return []  # other workers would update the embedding rows while the check reads them
    first = FirstStep(worker, models, tell) if worker.rank == 0 else None
    found: list[BatchComparison] = [] if first is None else [first]
    # Skipped with --assign hash or block: scripts may then keep per-sample state, so workers' gradients may differ.
    if not is_alone and isinstance(job.pace, Sync) and job.data == "shared" and job.assign == "round_robin":
        # This check runs first, so that it is not started inside a process that the other check has forked.
        found.insert(0, SameSampleGradient(worker, worker.seat, models, first))
    return found
