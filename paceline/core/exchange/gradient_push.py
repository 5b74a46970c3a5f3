"""Writes a worker's gradient into its own area of shared memory (its *slot*) and tells the other workers.

That is enough on one host. For workers or parameter servers on several hosts, ``hosts/`` has subclasses of
``GradientPusher``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import torch

from paceline.core.exchange.replica import Replica
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.core.memory.worker_slot import Slot
from paceline.core.params.average import Average, SlotGradient
from paceline.protocol import sync_steps

Sources: TypeAlias = tuple[Sequence[SlotGradient | Average], Sequence[float], Sequence[float]]
SourcesOf: TypeAlias = Callable[[Sequence[Slot], Sequence[float], Sequence[float], Sequence[Slot], int], Sources]


def each_slot(
    counted: Sequence[Slot], weights: Sequence[float], factors: Sequence[float], slots: Sequence[Slot], number: int
) -> Sources:
    """Returns the gradients to average, with their weights and clipping factors. On one host: the input, as is."""
    return counted, weights, factors


class GradientPusher:
    """Writes a worker's gradient to shared memory. In synchronous steps, also tells the other workers."""

    sources: SourcesOf = staticmethod(each_slot)
    travels = False  # True if this worker's gradient is sent to another host
    is_mirrored = False  # True if this worker's host updates its own copy of the parameters

    def __init__(
        self, replica: Replica, memory: OptimizerMemory, spec: OptimizerSpec, run_state: RunState, rank: int
    ) -> None:
        self._replica, self._memory, self._spec, self._run_state, self._rank = replica, memory, spec, run_state, rank
        # With --batches-per-step: batch index -> function that writes that batch's gradient to shared memory.
        self._writers: dict[int, Callable[[], bool]] = {}

    def fetch_values(self, *, parameters: bool, state: bool) -> None:
        """Copies values from parameter servers on other hosts to this host's memory. Call it under the run's lock,
        while no process updates the parameters. Raises Aborted."""

    def write_gradient(self, *, is_void: bool, is_local: bool) -> tuple[bool, float | None]:
        """Copies the gradient to shared memory, except in a local step or if it must not be applied (``is_void``).

        Returns whether the gradient is finite, and a clipping factor or None. With a factor, shared memory has the
        gradient from before clipping, and readers must multiply it by the factor.
        """
        factor = None if is_void else self.factor()
        if is_void or (factor is not None and not is_local):
            return True, factor
        return (self._replica.has_finite_gradients() if is_local else self.gather()), factor

    def gather(self) -> bool:
        """Copies gradients to shared memory, unless they are there already. Returns True if all are finite."""
        return self._replica.write_gradients()

    def measure(self) -> bool:
        """Copies gradients to shared memory to compute their global norm. Returns True if all are finite."""
        return self.gather()

    def write_batch(self, batch: int) -> bool:
        """With ``--batches-per-step``, copies one batch's gradient to shared memory. Returns True if it is finite."""
        if batch not in self._writers:
            self._writers[batch] = self._replica.writer_to(self._memory.batch_slots[batch])
        return self._writers[batch]()

    def clipped(self, factor: torch.Tensor) -> None:
        """Called after gradient clipping. Subclasses store ``factor``, to send it instead of the clipped gradients."""

    def factor(self) -> float | None:
        """Returns the clipping factor if the unclipped gradient was already sent; None if it must still be written."""

    def forget_sent(self) -> None:
        """Called after each optimizer step. Subclasses then forget which gradients they have sent."""

    # --- in synchronous steps ---

    def push(self, number: int, weight: float) -> None:
        """Tells the other workers that this worker's gradient for synchronous step ``number`` is in shared memory."""
        self._memory.pushed[self._rank] = number
        self._run_state.notify(self._rank)

    def ask(self, number: int, weight: float, norm: int) -> None:
        """Asks all workers for a gradient norm in synchronous step ``number``. ``norm``: the number of this request."""
        self._memory.asked[self._rank] = norm
        self._run_state.notify(self._rank)

    def pushed_by(self, worker: int) -> int:
        """Returns the last synchronous step for which this dead worker has sent a gradient."""
        return self._memory.pushed[worker]

    def asked_by(self, worker: int) -> int:
        """Returns the number of the last gradient norm that this dead worker has requested."""
        return self._memory.asked[worker]

    def is_awaited_by(self, worker: int, number: int) -> bool:
        """True if ``worker`` waits for this worker's gradient or norm request in synchronous step ``number``."""
        memory = self._memory
        return sync_steps.awaits(worker, self._rank, number, memory.pushed, memory.asked, memory.answered, memory.since)
