"""Sends the average of one host's gradients to another host, bucket by bucket, while backward is still running.

    gradients of the host's workers --average--> send buffer --> network

The average is weighted. During backward, it uses the previous step's weights. Once the current step's weights are
known, everything is averaged again, and the buckets that changed are resent. The buffer is a copy, since a link may
resend data after workers have overwritten their gradients.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import torch

from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.average import store_average_if_changed
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.bucket_publisher import ReadyBucketPublisher
from paceline.hosts.allreduce.gradient_buckets import ALL_READY_CHANGED, ALL_READY_UNCHANGED, Bucket
from paceline.network.link import Link, LinkEndedError
from paceline.network.tensor_inbox import CoalescingSender

_POLL_INTERVAL_S = 0.5
_FIRST_SLICE_BYTES = 256 * 1024
_STOP_TIMEOUT_S = 1.0  # how long ``stop`` waits for the sending thread


class PublishOnlyAllReduce(AllReduce):
    """Publishes which gradients of a worker are complete. The host's first worker sends the average to other hosts."""

    workers: Sequence[int] = ()

    def __init__(self, publisher: ReadyBucketPublisher | None) -> None:
        self._ready_bucket_publisher = publisher

    def reduce_buckets(self, buckets: Iterable[int], *, is_final: bool = False) -> None:
        assert self._ready_bucket_publisher is not None
        self._ready_bucket_publisher.publish(buckets, is_final=is_final)

    def start_average(self, step: int, *, is_enabled: bool) -> None: ...

    def cancel_step(self) -> None: ...

    def flush(self) -> None: ...

    def stop(self) -> None: ...


class AveragingSender(PublishOnlyAllReduce):
    """Averages the gradients of ``workers``, and sends the average to another host.

    ``name_prefix``: prefix of the tensors' names. ``step``: the first step to send. ``send_sparse_rows()`` sends sparse
    gradients.
    """

    def __init__(
        self,
        memory: OptimizerMemory,
        layout: FlatLayout,
        all_buckets: Sequence[Bucket],
        workers: Sequence[int],
        name_prefix: str,
        link: Link,
        step: int,
        publisher: ReadyBucketPublisher | None = None,
        send_sparse_rows: Callable[[CoalescingSender], None] = lambda coalescer: None,
    ) -> None:
        super().__init__(publisher)
        self._memory = memory
        self._tensor_name_prefix = name_prefix
        self._link = link
        self._send_sparse_rows = send_sparse_rows
        self.workers = tuple(workers)
        self._source_ranks = self.workers
        self._coalescer = CoalescingSender(link, write_directly=True)
        self._buckets = all_buckets
        self._allocate_buffers(layout)
        # Each worker's weight in the last average.
        self._averaging_weight_by_worker = dict.fromkeys(workers, 1 / len(workers))
        # ``_step_allowed_to_send``: the step whose gradients may be sent. ``_last_finished_step``: the last finished
        # step.
        self._step_allowed_to_send = step
        self._last_finished_step = step - 1
        self._last_overlapped_step = 0  # the last step whose buckets were all sent during backward
        self._send_lock = threading.Lock()
        self._is_stopped = False
        self.sent_bytes = 0
        self._sender_thread = threading.Thread(
            target=self._send_during_backward, name="paceline-send_buffer", daemon=True
        )
        self._sender_thread.start()

    def _allocate_buffers(self, layout: FlatLayout) -> None:
        self._sent_averages = {
            v: torch.zeros(size, dtype=vector_dtype(v), device="cpu") for v, size in layout.dense_vector_sizes.items()
        }

    def stop(self) -> None:
        """Ends the sending thread. A thread that is blocked in sending ends later, when the link closes."""
        self._is_stopped = True
        for worker in self._source_ranks:
            self._memory.wake_word_waiters(self._memory.ready_bucket_counts, worker)
        self._sender_thread.join(_STOP_TIMEOUT_S)

    def allow_sending_step(self, step: int) -> None:
        """Allows sending the gradients of step ``step``. At the receiver, they overwrite the previous step's
        gradients."""
        self._step_allowed_to_send = max(self._step_allowed_to_send, step)
        for worker in self._source_ranks:
            self._memory.wake_word_waiters(self._memory.ready_bucket_counts, worker)  # wakes the sending thread

    def start_average(self, step: int, *, is_enabled: bool) -> None:
        self.allow_sending_step(max(self._memory.last_applied_step) + 1)

    def finish_average(self, step: int, weights: Mapping[int, float]) -> bool:
        """Recomputes the weighted average and sends the buckets that changed. Sends nothing if ``weights`` is empty."""
        total = sum(weights.values())
        with self._send_lock, suppress(LinkEndedError):
            self._last_finished_step = step
            if not weights:
                return False
            coefs = {worker: weight / total for worker, weight in weights.items()}
            if not (
                self._are_all_buckets_sent(step)
                and list(coefs.items()) == list(self._averaging_weight_by_worker.items())
            ):
                self._averaging_weight_by_worker = coefs
                self._average_and_send(step, 0, len(self._buckets))
                if len(self._source_ranks) == 1:
                    self._send_sparse_rows(self._coalescer)
            self._coalescer.flush()
        return True

    def finish_with_gradient(self, step: int, gradient: Mapping[str, torch.Tensor]) -> None:
        """Sends ``gradient`` in place of the average, except for the buckets that the receiver has already."""
        with self._send_lock, suppress(LinkEndedError):
            self._last_finished_step = step
            for bucket_index, bucket in enumerate(self._buckets):
                for start, stop in self._bucket_slices(bucket_index):
                    self._send_if_changed(step, bucket_index, start, [gradient[bucket.vector_name][start:stop]], [1.0])
            self._coalescer.flush()

    def _are_all_buckets_sent(self, step: int) -> bool:
        """True if all buckets of this step were sent during backward, and no gradient has changed since."""
        bucket_indices = range(len(self._buckets))
        counts = {self._memory.num_ready_buckets(worker, step) for worker in self._source_ranks}
        is_sent = self._last_overlapped_step == step and not any(
            self._must_send_bucket(step, bucket_index) for bucket_index in bucket_indices
        )
        return is_sent and counts == {len(bucket_indices) + ALL_READY_UNCHANGED}

    def cancel_step(self) -> None:
        """Skips averaging in this step. The first worker sends its own gradient instead."""
        self.finish_average(max(self._memory.last_applied_step) + 1, {})
        with self._send_lock:
            self._last_overlapped_step = 0
            for vector, sent in self._sent_averages.items():
                sent.copy_(self._worker_gradients(self._source_ranks[0])[vector])

    def _average_and_send(self, step: int, first_bucket: int, num_ready: int) -> None:
        coefs = list(self._averaging_weight_by_worker.values())
        for bucket_index in range(first_bucket, min(num_ready, len(self._buckets))):
            vector = self._buckets[bucket_index].vector_name
            for start, stop in self._bucket_slices(bucket_index):
                gradients = [
                    self._worker_gradients(worker)[vector][start:stop] for worker in self._averaging_weight_by_worker
                ]
                self._send_if_changed(step, bucket_index, start, gradients, coefs)

    def _send_if_changed(
        self, step: int, bucket_index: int, start: int, gradients: Sequence[torch.Tensor], coefs: Sequence[float]
    ) -> None:
        """Sends the average of ``gradients``, the slices that begin at ``start``, unless the receiver has it."""
        stop = start + len(gradients[0])
        sent = self._sent_averages[self._buckets[bucket_index].vector_name][start:stop]
        if store_average_if_changed(sent, gradients, coefs) or self._must_send_bucket(step, bucket_index):
            self._send_slice(step, bucket_index, start, stop)

    def _bucket_slices(self, bucket_index: int) -> Iterator[tuple[int, int]]:
        """Yields a bucket's ``(start, stop)`` slices. A step's first slices are small, so that sending starts soon."""
        bucket = self._buckets[bucket_index]
        start = bucket.start
        size = _FIRST_SLICE_BYTES // vector_dtype(bucket.vector_name).itemsize
        while bucket_index == 0 and start + 2 * size < bucket.stop:
            yield start, start + size
            start += size
            size = 2 * size
        yield start, bucket.stop

    def _must_send_bucket(self, step: int, bucket_index: int) -> bool:
        """True if a bucket must be sent in this step even if its average has not changed since the last step."""
        return False

    def _send_slice(self, step: int, bucket_index: int, start: int, stop: int) -> None:
        vector = self._buckets[bucket_index].vector_name
        self.sent_bytes += self._coalescer.send_range(
            f"{self._tensor_name_prefix}/{vector}", self._sent_averages[vector], start, stop
        )

    def _worker_gradients(self, worker: int) -> Mapping[str, torch.Tensor]:
        return self._memory.worker_slots[worker].gradient

    def _send_during_backward(self) -> None:
        memory = self._memory
        workers = self._source_ranks
        progress = (0, 0)
        is_alone = len(workers) == 1
        while not (self._is_stopped or self._link.end_reason):
            seen = [memory.ready_bucket_counts[worker] for worker in workers]
            step = self._step_allowed_to_send
            counts = [memory.num_ready_buckets(worker, step) for worker in workers]
            num_ready = min(counts)
            first_bucket = progress[1] if progress[0] == step else 0
            if num_ready > first_bucket:
                with self._send_lock, suppress(LinkEndedError):
                    # Skip a finished step: the workers may be overwriting its gradients.
                    if step > self._last_finished_step:
                        is_final = num_ready > len(self._buckets)
                        self._average_and_send(
                            step, 0 if num_ready == len(self._buckets) + ALL_READY_CHANGED else first_bucket, num_ready
                        )
                        if is_alone and is_final:
                            self._send_sparse_rows(self._coalescer)
                        self._coalescer.flush()
                        self._last_overlapped_step = step if is_final else 0
                progress = (step, num_ready)
            else:
                slowest = counts.index(num_ready)
                memory.wait_for_word_change(
                    memory.ready_bucket_counts, workers[slowest], seen[slowest], _POLL_INTERVAL_S
                )
