"""Publishes a worker's gradients during backward, so that another process can send them to another host.

    backward hooks -> gradient buffer in shared memory (gradient_buckets.py)
                   -> Ready: the number of complete buckets -> send_buffer.py in another process -> network

If the script clips by the gradient norm, the gradients are sent before they are clipped. The step then sends only the
clipping factor (``ClippingFactor``).
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from paceline.core.exchange.clip_coef import ClippingFactor
from paceline.core.exchange.replica import Replica
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.hosts.allreduce.gradient_buckets import ALL, ANEW, EarlyBuckets, buckets
from paceline.hosts.allreduce.multi_host_push import MultiHostPusher


class Ready:
    """Publishes how many of a worker's ``count`` gradient buckets are complete."""

    def __init__(self, memory: OptimizerMemory, rank: int, count: int) -> None:
        self._memory, self._rank, self._count = memory, rank, count
        self._announced: set[int] = set()
        self._is_unchanged = True  # False once a bucket has changed after it was published in this step
        self._last_round = 0  # the last step in which buckets were published
        # A step number that may be in use for the second time, after a skipped step or a crash. Gradients that were
        # published earlier under this number are stale.
        self._reused_round = self._next_round

    @property
    def _next_round(self) -> int:
        return max(self._memory.stepped) + 1

    def publish(self, buckets: Iterable[int], *, is_all: bool = False) -> None:
        """Publishes that these buckets are complete. ``is_all``: all buckets and sparse gradients are complete."""
        self._last_round = self._next_round
        if is_all:
            self._is_unchanged = self._is_unchanged and self._announced.isdisjoint(buckets)
            self._announced.update(range(self._count))
            count = self._count + (ALL if self._is_unchanged and self._last_round != self._reused_round else ANEW)
        else:
            self._announced.update(buckets)
            count = next(n for n in range(self._count + 1) if n not in self._announced)
        self._memory.tell_ready(self._rank, self._last_round, count)

    def forget_announced(self) -> None:
        self._announced.clear()
        self._is_unchanged = True
        self._reused_round = self._last_round


class GradientsAhead(MultiHostPusher):
    """Publishes a worker's gradients during backward. Used by workers on the coordinator's host."""

    travels = True

    def __init__(
        self, replica: Replica, memory: OptimizerMemory, spec: OptimizerSpec, run_state: RunState, rank: int
    ) -> None:
        super().__init__(replica, memory, spec, run_state, rank)
        self._buckets = buckets(spec.table)
        self._ready, self._clipping = Ready(memory, rank, len(self._buckets)), ClippingFactor(replica.has_written)
        # the backward hooks that publish buckets; None before the first optimizer step
        self._early: EarlyBuckets | None = None

    def gather(self) -> bool:
        if self._early is None:
            return super().gather()
        self._ready.publish(self._early.gather(), is_all=True)
        return self._early.was_finite

    def measure(self) -> bool:
        is_finite = self.gather()
        self._clipping.measured(usable=self._early is not None and is_finite)
        return is_finite

    def clipped(self, factor: torch.Tensor) -> None:
        self._clipping.clipped(factor)

    def factor(self) -> float | None:
        return self._clipping.find()

    def forget_sent(self) -> None:
        self._clipping.forget()
        self._ready.forget_announced()
        if self._early is None:
            self._early = EarlyBuckets(self._replica, self._buckets, lambda place: self._ready.publish([place]))
        self._early.forget_announced()
