"""Decides which workers a step does not wait for: those that have ended, have died, or wait at an epoch's end.

The rules are in the docstrings of ``sync_steps.py`` (2, 4, 5 and 6) and ``sharding.py`` (8).
The functions are pure. ``core/memory/participants.py`` calls them under the run's lock, and writes the result to
``RunState.excluded``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from paceline.protocol.sync_steps import (
    AT_LOOP_BARRIER,
    AWAITS_LEASES,
    AWAITS_LEFTOVER_STEP,
    AWAITS_RESHARD,
    GOT_NO_BATCH,
    RESTARTING,
    UNSYNCED,
    RunStateView,
    epoch_slot,
    find_leftover_holders,
    is_at_barrier,
    is_barrier_open,
    loader_from_wait_state,
    sharding_id_from_wait_state,
)


def excluded_flag_per_worker(run_state: RunStateView) -> list[bool]:
    """Returns for each worker whether steps skip it, since it has ended, has died, or waits at an epoch's end."""
    states = [run_state.worker_state[worker] for worker in range(run_state.rank_limit)]
    wait_states = [0 if state else run_state.wait_state[worker] for worker, state in enumerate(states)]
    is_open = cache(lambda loader, epoch: is_barrier_open(loader, epoch, run_state))
    excluded = [
        _is_blocked_at_barrier(worker, wait_state, run_state, is_open)
        if is_at_barrier(wait_state)
        else states[worker] != 0
        for worker, wait_state in enumerate(wait_states)
    ]
    if all(excluded) and RESTARTING not in states:  # not a deadlock if a dead worker is about to be replaced
        # All workers are waiting for each other, so release one of the workers that got no batch. Prefer one in an
        # evaluation loop: the others may have finished the training epoch that contains this evaluation.
        empty = [
            (
                run_state.loader_trained[loader_from_wait_state(wait_state)] != 0,
                run_state.finished_epochs(loader_from_wait_state(wait_state))[worker],
                worker,
            )
            for worker, wait_state in enumerate(wait_states)
            if wait_state & GOT_NO_BATCH
        ]
        if empty:
            excluded[min(empty)[2]] = False
    return excluded


def _is_blocked_at_barrier(
    worker: int, wait_state: int, run_state: RunStateView, is_open: Callable[[int, int], bool]
) -> bool:
    """True if a worker at the end of an epoch must still wait for others. ``wait_state``: its value in
    ``RunState.wait_state``."""
    if wait_state == AT_LOOP_BARRIER:
        return True  # until a worker opens it
    if wait_state & AWAITS_LEFTOVER_STEP:
        return bool(find_leftover_holders(wait_state, run_state))
    loader = loader_from_wait_state(wait_state)
    epoch = run_state.finished_epochs(loader)[worker]
    if wait_state & GOT_NO_BATCH and run_state.loader_evaluated[loader]:
        return False  # the loop over this loader was an evaluation, which needs no barrier
    if not wait_state & (AWAITS_LEASES | AWAITS_RESHARD):
        return not is_open(loader, epoch)
    if run_state.loader_evaluated[loader] == UNSYNCED and not run_state.loader_trained[loader]:
        return False  # each worker reads this loader by itself
    has_more = (
        run_state.returned_batches[loader]
        if wait_state & AWAITS_LEASES
        else run_state.sharding_ids[epoch_slot(loader, epoch)] > sharding_id_from_wait_state(wait_state)
    )
    return run_state.drained_epochs[loader] <= epoch and not has_more
