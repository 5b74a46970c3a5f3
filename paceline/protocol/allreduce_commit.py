"""Decides whether an all-reduce has succeeded, though a worker may die in the middle of it.

Where gradients stay on their devices, the workers of a round average them by a collective of torch. If one of them
dies, the collective may fail on some of the others and succeed on the rest. So it is an *attempt*:

  1. Each member publishes DONE when it has the average, or FAILED if its collective raised an error; never both.
  2. The attempt has succeeded when all members have published DONE. No member uses the average before that.
  3. It has failed when any member has published FAILED, or died without DONE. Then one member, under the run's lock,
     withdraws the gradients of dead members from the round, and counts the failure. All form new process groups and
     try again.

"All are DONE" and "one will never be" exclude each other and stay true, so all members draw the same conclusion. A
member that dies after DONE does no harm: the others have the average, with its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paceline.protocol.sync_steps import NORMS, Column, Waiting

READY, DONE, FAILED = 1, 2, 3  # a worker's stages in an all-reduce; READY: it is about to form the process group
# upper limit of ``Attempt.failures``; leaves room for step numbers up to 2^36 when an attempt is encoded in 64 bits
_FAILURES = 1 << 16


@dataclass(frozen=True, slots=True)
class Attempt:
    """One attempt to all-reduce the gradients of the workers ``members``. ``number``: identifies the gradient norm or
    the step (``number_of_push``) that needs the average. ``failures``: how many all-reduces for this optimizer had
    failed before."""

    number: int
    failures: int
    members: tuple[int, ...]

    def word(self, stage: int) -> int:
        """Encodes the attempt and a worker's stage in it as one integer. Later attempts have higher values."""
        return (self.number * _FAILURES + self.failures) * 4 + stage


def number_of_push(round_: int) -> int:
    """Returns the ID of the all-reduce for step ``round_``. It is higher than the IDs of the step's gradient norms."""
    return (round_ + 1) * NORMS


def may_form(attempt: Attempt, stages: Column, is_lost: Callable[[int], bool]) -> bool | Waiting:
    """Returns True when all workers of the all-reduce are ready to create its process group. Returns False if one has
    died or failed, since creating the group would then block."""
    for worker in attempt.members:
        if is_lost(worker) or stages[worker] >= attempt.word(FAILED):
            return False  # the worker has died, has failed, or has already begun a later all-reduce
        if stages[worker] < attempt.word(READY):
            return Waiting(worker, f"worker {worker} is not ready to average gradients")
    return True


def has_succeeded(attempt: Attempt, stages: Column, is_lost: Callable[[int], bool]) -> bool | Waiting:
    """Returns whether all workers of the all-reduce have the average, or Waiting if that is not known yet.
    ``is_lost(worker)``: True if the worker's process has died."""
    done, after = attempt.word(DONE), Attempt(attempt.number + 1, 0, ()).word(0)
    waiting: Waiting | None = None
    for worker in attempt.members:
        # check for death before reading the worker's status: a dead worker's status cannot change
        was_lost = is_lost(worker)
        stage = stages[worker]
        if stage == done or stage >= after:
            continue  # the worker has the average, or has begun a later all-reduce after this one succeeded
        if stage > done or was_lost:
            return False
        waiting = waiting or Waiting(worker, f"worker {worker} has not averaged the gradients")
    return waiting or True


def newest_is_lost(number: int, held: Sequence[int], pushed: Sequence[int], alive: Sequence[int]) -> bool:
    """True if no living worker has the parameters of step ``number``, or will get them. ``held[w]``: the last step
    whose parameters worker w has. ``pushed[w]``: the last step for which worker w has completed its gradient."""
    return not any(held[worker] >= number or pushed[worker] >= number for worker in alive)
