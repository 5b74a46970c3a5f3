"""Decides which workers a step does not wait for: those that have ended, have died, or wait at an epoch's end.

The rules are in the docstrings of ``rounds.py`` (2, 4, 5 and 6) and ``deals.py`` (8).
The functions are pure. ``memory/roll.py`` calls them under the run's lock, and writes the result to ``Board.out``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from paceline.protocol.rounds import (
    APART,
    AWAY,
    DEAL,
    EMPTY,
    TAIL,
    BoardState,
    barrier_open,
    deal_parked_at,
    is_parked,
    parked_at,
    place_of,
)


def who_is_out(board: BoardState) -> list[bool]:
    """Returns for each worker whether steps go on without it: it has ended, has died, or waits at an epoch's end."""
    gone = [board.gone[worker] for worker in range(board.width)]
    parked = [0 if is_gone else board.parked[worker] for worker, is_gone in enumerate(gone)]
    is_open = cache(lambda loader, number: barrier_open(loader, number, board))
    out = [
        _is_held(worker, place, board, is_open) if is_parked(place) else gone[worker] != 0
        for worker, place in enumerate(parked)
    ]
    if all(out) and AWAY not in gone:  # not a deadlock if a dead worker is about to be replaced
        # All workers wait for each other, so let one continue that got no batch. Prefer one that is in an evaluation
        # loop: the other workers may have finished the training epoch that contains this evaluation.
        empty = [
            (board.trained[parked_at(place)] != 0, board.passes(parked_at(place))[worker], worker)
            for worker, place in enumerate(parked)
            if place & EMPTY
        ]
        if empty:
            out[min(empty)[2]] = False
    return out


def _is_held(worker: int, place: int, board: BoardState, is_open: Callable[[int, int], bool]) -> bool:
    """True if a worker at the end of an epoch must still wait for others. ``place``: its value in ``Board.parked``."""
    loader = parked_at(place)
    number = board.passes(loader)[worker]
    if place & EMPTY and board.evaluated[loader]:
        return False  # the loop over this loader was an evaluation, which needs no barrier
    if not place & (TAIL | DEAL):
        return not is_open(loader, number)
    if board.evaluated[loader] == APART and not board.trained[loader]:
        return False  # each worker reads this loader by itself
    has_more = board.returned[loader] if place & TAIL else board.deals[place_of(loader, number)] > deal_parked_at(place)
    return board.drained[loader] <= number and not has_more
