"""Decides which workers a step does not wait for: those that have ended, have died, or wait at an epoch's end.

The rules are in the docstrings of ``sync_steps.py`` (2, 4, 5 and 6) and ``sharding.py`` (8).
The functions are pure. ``core/memory/participants.py`` calls them under the run's lock, and writes the result to
``RunState.out``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from paceline.protocol.sync_steps import (
    APART,
    AWAY,
    EMPTY,
    SHARDING,
    TAIL,
    RunStateView,
    barrier_open,
    is_parked,
    parked_at,
    place_of,
    sharding_parked_at,
)


def excluded_workers(run_state: RunStateView) -> list[bool]:
    """Returns for each worker whether steps go on without it: it has ended, has died, or waits at an epoch's end."""
    gone = [run_state.gone[worker] for worker in range(run_state.width)]
    parked = [0 if is_gone else run_state.parked[worker] for worker, is_gone in enumerate(gone)]
    is_open = cache(lambda loader, number: barrier_open(loader, number, run_state))
    out = [
        _is_held(worker, place, run_state, is_open) if is_parked(place) else gone[worker] != 0
        for worker, place in enumerate(parked)
    ]
    if all(out) and AWAY not in gone:  # not a deadlock if a dead worker is about to be replaced
        # All workers wait for each other, so let one continue that got no batch. Prefer one that is in an evaluation
        # loop: the other workers may have finished the training epoch that contains this evaluation.
        empty = [
            (run_state.trained[parked_at(place)] != 0, run_state.passes(parked_at(place))[worker], worker)
            for worker, place in enumerate(parked)
            if place & EMPTY
        ]
        if empty:
            out[min(empty)[2]] = False
    return out


def _is_held(worker: int, place: int, run_state: RunStateView, is_open: Callable[[int, int], bool]) -> bool:
    """True if a worker at the end of an epoch must still wait for others. ``place``: its value in
    ``RunState.parked``."""
    loader = parked_at(place)
    number = run_state.passes(loader)[worker]
    if place & EMPTY and run_state.evaluated[loader]:
        return False  # the loop over this loader was an evaluation, which needs no barrier
    if not place & (TAIL | SHARDING):
        return not is_open(loader, number)
    if run_state.evaluated[loader] == APART and not run_state.trained[loader]:
        return False  # each worker reads this loader by itself
    has_more = (
        run_state.returned[loader]
        if place & TAIL
        else run_state.shardings[place_of(loader, number)] > sharding_parked_at(place)
    )
    return run_state.drained[loader] <= number and not has_more
