"""Decides whether an all-reduce that began during backward gives the average of a step.

The workers of a step and their weights are known only when all workers have announced their gradients. To begin
earlier, workers *expect* the next step to have the same workers and weights as the last one:

  1. They expect so if each gradient of the last step came from one backward pass, and no script changed it afterwards.
  2. Then each worker starts the all-reduce of a bucket of gradients as soon as backward has computed them.
  3. Before it announces its gradient, it publishes whether all buckets are started, with the final values.
  4. If all workers have done so, and the step is as expected, the result is the average. Otherwise each worker starts
     its other buckets too, so that no collective stays open, and all workers average again.

All workers of a process group have taken the last step together, so they have the same expectation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

_FINAL, _STARTED = 1, 2


@dataclass(frozen=True, slots=True)
class Expected:
    """The workers expected in the next step. ``group``: the name of their process group. ``shares``: the factor of each
    worker's gradient in the average; None for a worker without a gradient."""

    group: str
    shares: tuple[float | None, ...]


def word(round_: int, *, is_final: bool, has_started: bool) -> int:
    """Encodes a worker's all-reduce status for step ``round_`` as one integer. ``is_final``: its gradients come
    unchanged from one backward pass. ``has_started``: it has started the all-reduce of all buckets."""
    return round_ * 4 + _FINAL * is_final + _STARTED * has_started


def is_told(told: int, round_: int) -> bool:
    """True if ``told``, the all-reduce status that a worker has published, belongs to step ``round_``."""
    return told // 4 == round_


def may_expect(round_: int, words: Sequence[int]) -> bool:
    """True if the next step's all-reduce may begin during backward. ``words``: the status that each worker has
    published for step ``round_``."""
    return all(one in (round_ * 4 + _FINAL, round_ * 4 + _FINAL + _STARTED) for one in words)


def is_average(expected: Expected, came: Expected, round_: int, words: Sequence[int]) -> bool:
    """True if the all-reduce that began during backward gives the average of step ``round_``."""
    return expected == came and all(one == round_ * 4 + _FINAL + _STARTED for one in words)
