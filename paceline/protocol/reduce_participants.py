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

from paceline.protocol.sync_steps import AWAITS_FINAL_AVERAGE, EXITED, RunStateView, Waiting, is_excluded

_INTERRUPTED = 2  # the value of ``RunState.end_status`` after Ctrl-C


@dataclass(frozen=True, slots=True)
class ReduceCall:
    """A worker's call of ``run.sum``. ``call_site_id``: a hash of the script's line and the values' shapes. ``epoch``:
    how many epochs the worker has finished. ``is_training``: True if it made the call during a training epoch."""

    call_site_id: int
    epoch: int
    is_training: bool


@dataclass(frozen=True, slots=True)
class ReduceMismatch:
    """The sum can never complete: the script of ``worker`` has called another sum instead, or has ended."""

    worker: int


def find_participants(
    local_call: ReduceCall,
    calls: Sequence[ReduceCall | None],
    first_epoch: Callable[[int], int],
    run_state: RunStateView,
) -> tuple[int, ...] | Waiting | ReduceMismatch:
    """Returns the workers whose values the sum includes, once all of them have called it. ``local_call``: this worker's
    call.

    ``calls[w]``: worker w's current call, or None. ``first_epoch(w)``: the first epoch in which worker w takes part in
    sums.
    """
    participants = []
    for worker in range(run_state.rank_limit):
        peer_call = calls[worker]
        if peer_call is not None and peer_call.call_site_id == local_call.call_site_id:
            participants.append(worker)
        elif run_state.worker_state[worker] == EXITED:
            if not local_call.is_training and _has_script_finished(worker, run_state):
                return ReduceMismatch(worker)
        elif local_call.is_training and (
            first_epoch(worker) > local_call.epoch or _has_no_batches_left(worker, run_state)
        ):
            continue
        elif peer_call is None or (peer_call.is_training and peer_call.epoch < local_call.epoch):
            return Waiting(worker, f"worker {worker} has not come to this sum")
        elif not local_call.is_training or peer_call.epoch <= local_call.epoch:
            return ReduceMismatch(worker)
    return tuple(participants)


def is_left_out(worker: int, training_epoch: int | None, first_epoch: int | None, run_state: RunStateView) -> bool:
    """True if the next sum will not wait for the worker. ``training_epoch``: None for a sum between epochs.
    ``first_epoch``: the first epoch in which the worker takes part in sums; None if that is not decided yet."""
    if training_epoch is not None:
        return first_epoch is None or first_epoch > training_epoch or _has_no_batches_left(worker, run_state)
    is_gone = run_state.worker_state[worker] == EXITED or run_state.permanently_lost[worker] != 0
    return is_gone and not _has_script_finished(worker, run_state)


def _has_no_batches_left(worker: int, run_state: RunStateView) -> bool:
    has_died = run_state.num_deaths[worker] > run_state.reconciled_deaths[worker]
    return has_died or is_excluded(worker, run_state) or run_state.wait_state[worker] == AWAITS_FINAL_AVERAGE


def _has_script_finished(worker: int, run_state: RunStateView) -> bool:
    """For a worker that has left the run: True if its script ran to the end, False if it was stopped, removed or
    lost."""
    is_exempt = run_state.leaving[worker] or run_state.permanently_lost[worker] or run_state.joining[worker]
    return not is_exempt and max(run_state.end_status) != _INTERRUPTED
