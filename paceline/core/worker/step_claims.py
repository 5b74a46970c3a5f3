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

from paceline.core.data.indexed_batches import NotTrained
from paceline.core.data.seeds import seed_draws
from paceline.core.exchange.norms import norm_of, rows_of
from paceline.core.steps import determinism_errors
from paceline.core.steps.sample_weights import gradient_marks
from paceline.core.worker.runtime import WorkerRuntime
from paceline.protocol.batch_claims import BatchClaim


@dataclass
class _CurrentBatch:
    """The state of the batch that the script is working on."""

    is_stored: bool = False  # True once the batch's gradient is stored for the step
    is_over: bool = False  # True once the script has called ``optimizer.step()``
    next: BatchClaim | None = None  # this worker's next batch of the same step; set when the gradient is stored
    marks: object = None  # ids and versions of the gradients when last stored or clipped, to detect later changes
    is_all: bool = True  # False if the last gradient norm left out a parameter that has a gradient
    factor: float | None = None  # clipping factor applied since the gradient was stored; None if not clipped


class StepClaims:
    """With ``--batches-per-step``, picks this worker's batches of each step and stores their gradients."""

    def __init__(self, runtime: WorkerRuntime) -> None:
        self._runtime = runtime
        self._agent: _CurrentBatch | None = None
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
        runtime = self._runtime
        if runtime.rank == runtime.step_number == 0 and (runtime.job.batches_per_step or 0) > runtime.num_workers:
            self._tell_once(determinism_errors.runs_more_often(), "note")
        schedulers = runtime.keeper.find_schedulers(runtime.dist_optimizers)
        if self._has_stored and not self._schedulers.issuperset(schedulers):
            self._tell_once(determinism_errors.later_schedule())
        self._schedulers.update(schedulers)

    def of_step(self, count: int, reads_ahead: bool) -> Iterator[BatchClaim]:
        turn: BatchClaim | None = self._runtime.claim_batch(count, reads_ahead)
        while turn is not None:
            self._agent = agent = _CurrentBatch()
            self.is_spare = turn.is_spare
            is_first, steps, marks = self._steps == self._steps_before, self._steps, self._marks()
            yield turn
            if not agent.is_over:
                if not is_first or steps != self._steps or self._marks() not in (marks, []):
                    raise determinism_errors.accumulates()
                self._agent = None
                self._runtime.release_claim()
                if turn.is_spare or turn.members < self._runtime.num_workers:
                    self._tell_once(determinism_errors.reads_unevenly())
                raise NotTrained
            turn = agent.next

    def end_pass(self) -> None:
        """Called after each training epoch. Reseeds the RNGs, so that all workers draw the same random numbers."""
        self._has_left, self.stepped, self._agent = self._has_left or not self.stepped, True, None
        self._epochs += 1
        seed_draws(~self._runtime.job.seed, 2 * self._epochs + 1)

    def check_left(self) -> None:
        """Warns if the script has left its batch loop before a step had all its batches."""
        if self._has_left:
            self._tell_once(determinism_errors.leaves_step())

    # --- the optimizer ---

    def norm(self, chosen: bytes, order: float) -> float:
        """Returns the gradient norm of the whole step if this is the worker's last batch in it; else of this batch."""
        agent, pairs = self._agent, list(zip(self._runtime.dist_optimizers[0].parameters, chosen, strict=True))
        if agent is not None and not agent.is_over:
            agent.is_all = all(counts or parameter.grad is None for parameter, counts in pairs)
            if self._store(agent, void=False):
                # Include all parameters: one without a gradient in this batch may get one from another batch.
                of_step = bytes([1]) * len(chosen) if agent.is_all else chosen
                return self._runtime.norm(0, of_step, order) * (1.0 if agent.factor is None else agent.factor)
        return norm_of([rows_of(parameter.grad) for parameter, counts in pairs if counts], order)

    def clipped(self, factor: torch.Tensor) -> None:
        """Records that clipping has multiplied gradients by ``factor``. Raises ConfigError if it skipped some."""
        agent = self._agent
        if agent is not None and agent.is_stored and not agent.is_over:
            if not agent.is_all:
                raise determinism_errors.clips_a_part()
            agent.factor, agent.marks = float(factor) * (1.0 if agent.factor is None else agent.factor), self._marks()

    def finish_batch(self, *, void: bool) -> bool:
        """Called in ``optimizer.step()``. Returns True if the step has all its gradients, and must be taken now."""
        agent = self._agent
        if agent is None or agent.is_over:
            raise determinism_errors.steps_without_batch()
        if void:
            self._tell_once(determinism_errors.skips_by_scaler())
        self.stepped = self._store(agent, void=void)
        agent.is_over = True
        self._steps += 1
        self._has_stored |= not self.stepped
        if self.stepped and agent.factor is not None:
            self._runtime.scale_step(agent.factor)
        return self.stepped

    def _store(self, agent: _CurrentBatch, *, void: bool) -> bool:
        """Stores the batch's gradient, if not yet stored. Returns True if the step has all its gradients."""
        if not agent.is_stored:
            agent.next = self._runtime.store_batch(void=void)
            agent.is_stored, agent.marks = True, self._marks()
        elif agent.marks != self._marks():
            raise determinism_errors.changes_measured_gradients()
        return agent.next is None

    def after_step(self) -> None:
        """Reseeds the RNGs after a step, so that all workers draw the same random numbers until their next batch."""
        seed_draws(~self._runtime.job.seed, 2 * self._runtime.step_number)

    # --- run.sum ---

    def may_meet(self) -> bool:
        """True if a ``run.sum`` call can include all workers now, because the last step is complete.

        Raises ConfigError between a batch and its ``optimizer.step()``.
        """
        agent = self._agent
        if agent is not None and not agent.is_over and (self._steps or self._marks()):
            raise determinism_errors.sums_before_step()
        if not self.stepped:
            self._tell_once(determinism_errors.sums_in_step())
        return self.stepped

    def _marks(self) -> object:
        return gradient_marks(self._runtime.dist_optimizers[0].parameters)

    def _tell_once(self, text: str, kind: str = "alarm") -> None:
        if text not in self._told:
            self._told.add(text)
            self._runtime.show_notice(text, kind)
