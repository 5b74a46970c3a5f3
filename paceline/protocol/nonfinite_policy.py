"""Decides whether a worker has sent too many gradients with NaN or infinity, and whether the whole run has diverged.

Such a gradient is not applied. ``marks`` is a bit mask of a worker's last HISTORY_LENGTH gradients, the
latest in the lowest bit; 1 means not finite.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

MAX_CONSECUTIVE = 3
HISTORY_LENGTH = 16


class NonfiniteAction(Enum):
    CONTINUE = "the worker continues"
    REPLACE_WORKER = "the worker is replaced: only its own gradients are bad"
    DIVERGED = "the run ends: most gradients of all workers are bad"


def append_to_history(history: int, *, is_nonfinite: bool) -> int:
    """Returns the bit mask ``history`` with the latest gradient added. ``is_nonfinite``: True if it has NaN or
    infinity."""
    return (history << 1 | is_nonfinite) & (1 << HISTORY_LENGTH) - 1


def num_consecutive_nonfinite(history: int) -> int:
    """Returns how many gradients with NaN or infinity the worker has sent since its last good one."""
    return (~history & history + 1).bit_length() - 1


def choose_action(history: int, peer_histories: Sequence[int]) -> NonfiniteAction:
    """Decides what happens after a worker's gradient had NaN or infinity. ``history``: a bit mask of the worker's last
    gradients, 1 for a bad one. ``peer_histories``: such a mask for each other worker that trains.

    The worker is replaced after MAX_CONSECUTIVE bad gradients in a row, or if more than half of its last HISTORY_LENGTH
    are bad. The run has diverged instead if more than half of all workers' gradients in that period are bad.
    """
    if num_consecutive_nonfinite(history) >= MAX_CONSECUTIVE:
        window = MAX_CONSECUTIVE
    elif 2 * history.bit_count() > HISTORY_LENGTH:
        window = HISTORY_LENGTH
    else:
        return NonfiniteAction.CONTINUE
    histories = (history, *peer_histories)
    num_nonfinite = sum((mask & (1 << window) - 1).bit_count() for mask in histories)
    return NonfiniteAction.DIVERGED if 2 * num_nonfinite > window * len(histories) else NonfiniteAction.REPLACE_WORKER
