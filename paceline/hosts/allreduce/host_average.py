"""Averages the gradients of a host's workers. reducers.py then averages the result across hosts.

gradients of the host's workers -> average of each bucket, once all workers have computed it -> reducers
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch

from paceline.core.exchange.replica import PrivateGradientBuffer
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.average import FlatVectors, SlotGradient
from paceline.core.params.flat_layout import FlatLayout
from paceline.core.params.sparse_gradients import EncodedSparseGradient
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.bucket_publisher import ReadyBucketPublisher
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.allreduce.send_buffer import AveragingSender
from paceline.hosts.allreduce.sparse_allgather import average_sparse_gradients, read_sparse_gradient
from paceline.network.link import Link


class HierarchicalAllReduce(AveragingSender):
    """Averages the gradients of ``workers``, all of one host. Then ``inter_host_allreduce`` averages the result with
    other hosts.

    ``link``: the link to the coordinator; averaging stops when the link ends. ``private_gradient``: private memory with
    the first worker's gradient; None if that gradient is in shared memory.
    """

    def __init__(
        self,
        memory: OptimizerMemory,
        layout: FlatLayout,
        all_buckets: Sequence[Bucket],
        workers: Sequence[int],
        link: Link,
        step: int,
        publisher: ReadyBucketPublisher,
        inter_host_allreduce: AllReduce,
        private_gradient: PrivateGradientBuffer | None,
    ) -> None:
        self._inter_host_allreduce = inter_host_allreduce
        self._private_gradient_buffer = private_gradient
        self._local_root = workers[0]
        self._layout = layout
        self._sparse_average_by_param: dict[int, EncodedSparseGradient] = {}
        # The last step in which buckets were passed to the inter-host all-reduce, and the indices of those buckets.
        self._step_and_submitted_buckets: tuple[int, set[int]] = (0, set())
        self._current_step = -1
        super().__init__(memory, layout, all_buckets, workers, "", link, step, publisher)
        self.workers = inter_host_allreduce.workers

    @property
    def is_enabled(self) -> bool:
        return self._inter_host_allreduce.is_enabled

    @property
    def has_ended(self) -> bool:
        return self._inter_host_allreduce.has_ended

    @property
    def is_step_cancelled(self) -> bool:
        return self._inter_host_allreduce.is_step_cancelled

    @property
    def host_dense_averages(self) -> FlatVectors:
        return self._sent_averages

    @property
    def host_sparse_average(self) -> Callable[[int], EncodedSparseGradient]:
        """Looks up a parameter's average. A method would form a reference cycle with the inter-host all-reduce."""
        return self._sparse_average_by_param.__getitem__

    def start_average(self, step: int, *, is_enabled: bool) -> None:
        self._inter_host_allreduce.start_average(step, is_enabled=is_enabled)
        self._current_step = step
        super().start_average(step, is_enabled=is_enabled)

    def finish_average(self, step: int, weights: Mapping[int, float]) -> bool:
        """Finishes this host's average, then waits for the average of all hosts. Returns False if this fails."""
        if not weights:
            return False
        local_weights = {worker: weights[worker] for worker in self._source_ranks}
        super().finish_average(step, local_weights)
        total = sum(local_weights.values())
        coefs = [weight / total for weight in local_weights.values()]
        for param, entry in enumerate(self._layout.entries):
            if entry.sparse_row_length:
                sources = [read_sparse_gradient(self._gradient_slot(worker), param, entry) for worker in local_weights]
                self._sparse_average_by_param[param] = EncodedSparseGradient.from_gradient(
                    average_sparse_gradients(sources, coefs, entry)
                )
        self._inter_host_allreduce.reduce_buckets((), is_final=True)
        return self._inter_host_allreduce.finish_average(step, weights)

    def scale_residual(self, scale: float) -> None:
        self._inter_host_allreduce.scale_residual(scale)

    def cancel_step(self) -> None:
        self._inter_host_allreduce.cancel_step()

    def stop(self) -> None:
        super().stop()
        self._inter_host_allreduce.stop()

    def _gradient_slot(self, worker: int) -> SlotGradient:
        return (
            self._memory.worker_slots[worker]
            if self._private_gradient_buffer is None or worker != self._local_root
            else self._private_gradient_buffer
        )

    def _worker_gradients(self, worker: int) -> Mapping[str, torch.Tensor]:
        return self._gradient_slot(worker).gradient

    def _must_send_bucket(self, step: int, bucket_index: int) -> bool:
        return self._step_and_submitted_buckets[0] != step or bucket_index not in self._step_and_submitted_buckets[1]

    def _bucket_slices(self, bucket_index: int) -> Iterator[tuple[int, int]]:
        bucket = self._buckets[bucket_index]
        yield bucket.start, bucket.stop

    def _send_slice(self, step: int, bucket_index: int, start: int, stop: int) -> None:
        if self._current_step != step:
            return  # the all-reduce of this step has not begun; ``finish_average`` sends this bucket later
        if self._step_and_submitted_buckets[0] != step:
            self._step_and_submitted_buckets = step, set()
        self._step_and_submitted_buckets[1].add(bucket_index)
        self._inter_host_allreduce.reduce_buckets([bucket_index])
