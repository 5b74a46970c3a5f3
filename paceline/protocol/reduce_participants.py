"""Decides which workers' values a ``run.sum`` or ``run.mean`` of the script includes.

The laws
  1. A sum includes all workers. If a worker has died, the sum waits for its replacement.
  2. A sum within a training epoch includes only the workers that have batches left. A worker that has joined the run
     during this epoch takes part from the next epoch on, since it has missed earlier sums of this epoch.
  3. If workers call different sums in different epochs, the sum of the earlier epoch is completed first. If they call
     different sums in the same epoch, their scripts have taken different branches, and the run fails.

The worker that finds a sum complete adds up the values for all workers, under the run's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paceline.protocol.sync_steps import CLOSING, LEFT, RunStateView, Waiting, is_out

_INTERRUPTED = 2  # the value of ``RunState.ended`` after Ctrl-C


@dataclass(frozen=True, slots=True)
class SumCall:
    """A worker's call of ``run.sum``. ``place``: a hash of the script's line and the values' shapes. ``epoch``: how
    many epochs the worker has finished. ``trains``: True if it made the call during a training epoch."""

    place: int
    epoch: int
    trains: bool


@dataclass(frozen=True, slots=True)
class OtherSum:
    """The sum can never be complete: the script of ``worker`` has called another sum instead, or has ended."""

    worker: int


def members(
    mine: SumCall, calls: Sequence[SumCall | None], since: Callable[[int], int], run_state: RunStateView
) -> tuple[int, ...] | Waiting | OtherSum:
    """Returns the workers whose values the sum includes, once all of them have called it. ``mine``: this worker's call.

    ``calls[w]``: worker w's current call, or None. ``since(w)``: the first epoch in which worker w takes part in sums.
    """
    found = []
    for worker in range(run_state.width):
        its = calls[worker]
        if its is not None and its.place == mine.place:
            found.append(worker)
        elif run_state.gone[worker] == LEFT:
            if not mine.trains and _has_finished(worker, run_state):
                return OtherSum(worker)
        elif mine.trains and (since(worker) > mine.epoch or _is_without_batches(worker, run_state)):
            continue
        elif its is None or (its.trains and its.epoch < mine.epoch):
            return Waiting(worker, f"worker {worker} has not come to this sum")
        elif not mine.trains or its.epoch <= mine.epoch:
            return OtherSum(worker)
    return tuple(found)


def _is_without_batches(worker: int, run_state: RunStateView) -> bool:
    has_died = run_state.deaths[worker] > run_state.settled[worker]
    return has_died or is_out(worker, run_state) or run_state.parked[worker] == CLOSING


def _has_finished(worker: int, run_state: RunStateView) -> bool:
    """For a worker that has left the run: True if its script ran to the end, False if it was stopped, removed or
    lost."""
    is_excused = run_state.leaving[worker] or run_state.given_up[worker] or run_state.coming[worker]
    return not is_excused and max(run_state.ended) != _INTERRUPTED
