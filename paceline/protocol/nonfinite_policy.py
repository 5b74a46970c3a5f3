"""Decides whether a worker has sent too many gradients with NaN or infinity, and whether the whole run has diverged.

Such a gradient is a *strike*, and is not applied. ``marks`` is a bit mask of a worker's last RECENT gradients, the
newest in the lowest bit; 1 is a strike.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

IN_A_ROW, RECENT = 3, 16


class Verdict(Enum):
    GO_ON = "the worker continues"
    OUT = "the worker is replaced: only its own gradients are bad"
    DIVERGED = "the run ends: most gradients of all workers are bad"


def marked(marks: int, *, strike: bool) -> int:
    """Returns the bit mask ``marks`` with the newest gradient added. ``strike``: True if it has NaN or infinity."""
    return (marks << 1 | strike) & (1 << RECENT) - 1


def in_a_row(marks: int) -> int:
    """Returns how many gradients with NaN or infinity the worker has sent since its last good one."""
    return (~marks & marks + 1).bit_length() - 1


def judge(marks: int, of_others: Sequence[int]) -> Verdict:
    """Decides what happens after a worker's gradient had NaN or infinity. ``marks``: a bit mask of the worker's last
    gradients, 1 for a bad one. ``of_others``: such a mask for each other worker that trains.

    The worker is replaced after IN_A_ROW bad gradients in a row, or if more than half of its last RECENT are bad. The
    run has diverged instead if more than half of all workers' gradients in that period are bad.
    """
    if in_a_row(marks) >= IN_A_ROW:
        stretch = IN_A_ROW
    elif 2 * marks.bit_count() > RECENT:
        stretch = RECENT
    else:
        return Verdict.GO_ON
    everybody = (marks, *of_others)
    strikes = sum((one & (1 << stretch) - 1).bit_count() for one in everybody)
    return Verdict.DIVERGED if 2 * strikes > stretch * len(everybody) else Verdict.OUT
