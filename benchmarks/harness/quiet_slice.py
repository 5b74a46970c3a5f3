"""Repeats a slice of training while other programs disturb it."""

from __future__ import annotations

import time

from benchmarks.harness.cores import QUIET, worked_s
from benchmarks.harness.teams import Team

_TRIES = 3


def take_slice(team: Team, seconds: float, cores: list[int]) -> tuple[float, float]:
    """Steps a second, and the share of the cores that other programs took; the quietest of a few slices."""
    seen = []
    for _ in range(_TRIES):
        begun, busy, own = time.monotonic(), worked_s(cores), team.cpu_s()
        rate = team.slice(seconds)
        others = (worked_s(cores) - busy - (team.cpu_s() - own)) / (time.monotonic() - begun) / len(cores)
        seen.append((others, rate))
        if others < QUIET:
            break
    others, rate = min(seen)
    return rate, others
