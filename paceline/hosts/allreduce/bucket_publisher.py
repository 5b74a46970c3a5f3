"""Publishes a worker's gradients during backward, so that another process can send them to another host.

    backward hooks -> gradient buffer in shared memory (gradient_buckets.py)
                   -> the number of complete buckets -> send_buffer.py in another process -> network

If the script clips by the gradient norm, the gradients are sent before they are clipped. The step then sends only the
clipping factor (``ClipCoefTracker``).
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from paceline.core.exchange.clip_coef import ClipCoefTracker
from paceline.core.exchange.replica import ParameterReplica
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.hosts.allreduce.gradient_buckets import ALL_READY_CHANGED, ALL_READY_UNCHANGED, BucketHooks, make_buckets
from paceline.hosts.allreduce.multi_host_push import MultiHostPusher


class ReadyBucketPublisher:
    """Publishes how many of a worker's ``num_buckets`` gradient buckets are complete."""

    def __init__(self, memory: OptimizerMemory, rank: int, num_buckets: int) -> None:
        self._memory = memory
        self._rank = rank
        self._num_buckets = num_buckets
        self._published_buckets: set[int] = set()
        # False once a bucket has changed after it was published in this step.
        self._are_published_buckets_unchanged = True
        self._last_published_step = 0
        # After a skipped step or a crash, this step number may be used a second time. Gradients that were published
        # earlier under this number are stale.
        self._possibly_repeated_step = self._next_step

    @property
    def _next_step(self) -> int:
        return max(self._memory.last_applied_step) + 1

    def publish(self, buckets: Iterable[int], *, is_final: bool = False) -> None:
        """Publishes that these buckets are complete. ``is_final``: all buckets and sparse gradients are complete."""
        self._last_published_step = self._next_step
        if is_final:
            self._are_published_buckets_unchanged = (
                self._are_published_buckets_unchanged and self._published_buckets.isdisjoint(buckets)
            )
            self._published_buckets.update(range(self._num_buckets))
            num_ready = self._num_buckets + (
                ALL_READY_UNCHANGED
                if self._are_published_buckets_unchanged and self._last_published_step != self._possibly_repeated_step
                else ALL_READY_CHANGED
            )
        else:
            self._published_buckets.update(buckets)
            num_ready = next(n for n in range(self._num_buckets + 1) if n not in self._published_buckets)
        self._memory.publish_ready_buckets(self._rank, self._last_published_step, num_ready)

    def reset_for_next_step(self) -> None:
        self._published_buckets.clear()
        self._are_published_buckets_unchanged = True
        self._possibly_repeated_step = self._last_published_step


class OverlappedGradientPusher(MultiHostPusher):
    """Publishes a worker's gradients during backward. Used by workers on the coordinator's host."""

    is_gradient_sent_remotely = True

    def __init__(
        self, replica: ParameterReplica, memory: OptimizerMemory, spec: OptimizerSpec, run_state: RunState, rank: int
    ) -> None:
        super().__init__(replica, memory, spec, run_state, rank)
        self._buckets = make_buckets(spec.param_layout)
        self._ready_bucket_publisher = ReadyBucketPublisher(memory, rank, len(self._buckets))
        self._clip_coef_tracker = ClipCoefTracker(replica.matches_written_gradients)
        # the backward hooks that publish buckets; None before the first optimizer step
        self._bucket_hooks: BucketHooks | None = None

    def copy_gradients_to_slot(self) -> bool:
        if self._bucket_hooks is None:
            return super().copy_gradients_to_slot()
        self._ready_bucket_publisher.publish(self._bucket_hooks.write_remaining_gradients(), is_final=True)
        return self._bucket_hooks.were_gradients_finite

    def write_gradients_for_norm(self) -> bool:
        is_finite = self.copy_gradients_to_slot()
        self._clip_coef_tracker.on_norm_computed(is_reusable=self._bucket_hooks is not None and is_finite)
        return is_finite

    def record_clip_coef(self, clip_coef: torch.Tensor) -> None:
        self._clip_coef_tracker.record_clip_coef(clip_coef)

    def reusable_clip_coef(self) -> float | None:
        return self._clip_coef_tracker.reusable_clip_coef()

    def reset_after_step(self) -> None:
        self._clip_coef_tracker.reset()
        self._ready_bucket_publisher.reset_for_next_step()
        if self._bucket_hooks is None:
            self._bucket_hooks = BucketHooks(
                self._replica, self._buckets, lambda bucket_index: self._ready_bucket_publisher.publish([bucket_index])
            )
        self._bucket_hooks.reset_for_next_step()
