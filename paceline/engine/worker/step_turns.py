"""Tracks the batches that a worker computes within one step of ``--batches-per-step`` (docs/design/one-hash.md).

The script calls ``optimizer.step()`` after every batch. If the step has another batch for this worker, the call only
stores the gradient, and a ``scheduler.step()`` after it does nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from weakref import WeakSet

import torch
from torch.optim.lr_scheduler import LRScheduler

from paceline.data.seeds import seed_draws
from paceline.data.step_batches import NotTrained
from paceline.engine.exchange.norms import norm_of, rows_of
from paceline.engine.steps import one_hash
from paceline.engine.steps.sample_weights import gradient_marks
from paceline.engine.worker.seat import Seat
from paceline.protocol.batch_claims import Turn


@dataclass
class _InHand:
    """The state of the batch that the script is working on."""

    is_stored: bool = False  # True once the batch's gradient is stored for the step
    is_over: bool = False  # True once the script has called ``optimizer.step()``
    next: Turn | None = None  # this worker's next batch of the same step; set when the gradient is stored
    marks: object = None  # ids and versions of the gradients when last stored or clipped, to detect later changes
    is_all: bool = True  # False if the last gradient norm left out a parameter that has a gradient
    factor: float | None = None  # clipping factor applied since the gradient was stored; None if not clipped


class StepTurns:
    """With ``--batches-per-step``, picks this worker's batches of each step and stores their gradients."""

    def __init__(self, seat: Seat) -> None:
        self._seat = seat
        self._hand: _InHand | None = None
        self.stepped = True  # False if the last ``optimizer.step()`` has only stored a gradient
        self.is_spare = False  # True if the gradient of the last batch is not needed
        self._steps = 0  # how often the script has called ``optimizer.step()``
        self._steps_before = 0  # number of ``optimizer.step()`` calls before the current iteration over the loader
        self._epochs = 0  # number of training epochs so far, including those replayed after a restart
        self._told: set[str] = set()
        self._has_stored = False  # True once any ``optimizer.step()`` has only stored a gradient, without updating
        self._schedulers = WeakSet[LRScheduler]()  # learning-rate schedulers found at the start of an epoch so far
        self._has_left = False  # True if the script has left its batch loop before a step had all its batches

    # --- the loader ---

    def begin_pass(self) -> None:
        self._steps_before = self._steps
        self.check_left()
        seat = self._seat
        if seat.rank == seat.step_number == 0 and (seat.job.batches_per_step or 0) > seat.num_workers:
            self._tell_once(one_hash.runs_more_often(), "note")
        schedulers = seat.keeper.find_schedulers(seat.exchanges)
        if self._has_stored and not self._schedulers.issuperset(schedulers):
            self._tell_once(one_hash.later_schedule())
        self._schedulers.update(schedulers)

    def of_step(self, count: int, reads_ahead: bool) -> Iterator[Turn]:
        turn: Turn | None = self._seat.claim_batch(count, reads_ahead)
        while turn is not None:
            self._hand = hand = _InHand()
            self.is_spare = turn.is_spare
            is_first, steps, marks = self._steps == self._steps_before, self._steps, self._marks()
            yield turn
            if not hand.is_over:
                if not is_first or steps != self._steps or self._marks() not in (marks, []):
                    raise one_hash.accumulates()
                self._hand = None
                self._seat.leave_step()
                if turn.is_spare or turn.members < self._seat.num_workers:
                    self._tell_once(one_hash.reads_unevenly())
                raise NotTrained
            turn = hand.next

    def end_pass(self) -> None:
        """Called after each training epoch. Reseeds the RNGs, so that all workers draw the same random numbers."""
        self._has_left, self.stepped, self._hand = self._has_left or not self.stepped, True, None
        self._epochs += 1
        seed_draws(~self._seat.job.seed, 2 * self._epochs + 1)

    def check_left(self) -> None:
        """Warns if the script has left its batch loop before a step had all its batches."""
        if self._has_left:
            self._tell_once(one_hash.leaves_step())

    # --- the optimizer ---

    def norm(self, chosen: bytes, order: float) -> float:
        """Returns the gradient norm of the whole step if this is the worker's last batch in it; else of this batch."""
        hand, pairs = self._hand, list(zip(self._seat.exchanges[0].parameters, chosen, strict=True))
        if hand is not None and not hand.is_over:
            hand.is_all = all(counts or parameter.grad is None for parameter, counts in pairs)
            if self._store(hand, void=False):
                # Include all parameters: one without a gradient in this batch may get one from another batch.
                of_step = bytes([1]) * len(chosen) if hand.is_all else chosen
                return self._seat.norm(0, of_step, order) * (1.0 if hand.factor is None else hand.factor)
        return norm_of([rows_of(parameter.grad) for parameter, counts in pairs if counts], order)

    def clipped(self, factor: torch.Tensor) -> None:
        """Records that clipping has multiplied gradients by ``factor``. Raises ConfigError if it skipped some."""
        hand = self._hand
        if hand is not None and hand.is_stored and not hand.is_over:
            if not hand.is_all:
                raise one_hash.clips_a_part()
            hand.factor, hand.marks = float(factor) * (1.0 if hand.factor is None else hand.factor), self._marks()

    def finish_batch(self, *, void: bool) -> bool:
        """Called in ``optimizer.step()``. Returns True if the step has all its gradients, and must be taken now."""
        hand = self._hand
        if hand is None or hand.is_over:
            raise one_hash.steps_without_batch()
        if void:
            self._tell_once(one_hash.skips_by_scaler())
        self.stepped = self._store(hand, void=void)
        hand.is_over = True
        self._steps += 1
        self._has_stored |= not self.stepped
        if self.stepped and hand.factor is not None:
            self._seat.scale_step(hand.factor)
        return self.stepped

    def _store(self, hand: _InHand, *, void: bool) -> bool:
        """Stores the batch's gradient, if not yet stored. Returns True if the step has all its gradients."""
        if not hand.is_stored:
            hand.next = self._seat.store_batch(void=void)
            hand.is_stored, hand.marks = True, self._marks()
        elif hand.marks != self._marks():
            raise one_hash.changes_measured_gradients()
        return hand.next is None

    def after_step(self) -> None:
        """Reseeds the RNGs after a step, so that all workers draw the same random numbers until their next batch."""
        seed_draws(~self._seat.job.seed, 2 * self._seat.step_number)

    # --- run.sum ---

    def may_meet(self) -> bool:
        """True if a ``run.sum`` call can include all workers now, because the last step is complete.

        Raises ConfigError between a batch and its ``optimizer.step()``.
        """
        hand = self._hand
        if hand is not None and not hand.is_over and (self._steps or self._marks()):
            raise one_hash.sums_before_step()
        if not self.stepped:
            self._tell_once(one_hash.sums_in_step())
        return self.stepped

    def _marks(self) -> object:
        return gradient_marks(self._seat.exchanges[0].parameters)

    def _tell_once(self, text: str, kind: str = "alarm") -> None:
        if text not in self._told:
            self._told.add(text)
            self._seat.tell(text, kind)
