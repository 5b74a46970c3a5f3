"""Averages gradients between hosts by reduce-scatter and all-gather. The first worker of each host is its *reducer*.

    gradients of a host --a shard to each reducer--> reducers average their shards --averages--> all hosts

The protocol is in protocol/hosts/reduce_scatter.py. Gradients and averages are sent without a copy. That is safe: only
the next step overwrites them, and no worker begins the next step before all hosts have received this step's data.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import product
from typing import Any

from paceline.core.params.average import FlatVectors, SlotGradient
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.core.params.sparse_gradients import EncodedSparseGradient
from paceline.hosts.allreduce.compressed_allreduce import CompressedReduceBuffers
from paceline.hosts.allreduce.dense_buffers import DenseReduceBuffers
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.allreduce.peers import PeerLinks, PeerSender
from paceline.hosts.allreduce.sparse_allgather import SparseAllGather
from paceline.hosts.codecs.codec import Codec
from paceline.network.tensor_inbox import FRAGMENT_BYTES
from paceline.paces import Pace
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessageError

# Up to this size, sending everything to all hosts is faster than reduce-scatter and all-gather.
MAX_ALL_GATHER_BYTES = 2**15
_POLL_INTERVAL_S = 0.5

logger = logging.getLogger(__name__)


def should_all_gather(layout: FlatLayout, pace: Pace) -> bool:
    """True if the dense gradients are so small that each host averages all of them, not only a shard."""
    return pace.averages_gradients and (
        sum(size * vector_dtype(vector).itemsize for vector, size in layout.dense_vector_sizes.items())
        <= MAX_ALL_GATHER_BYTES
    )


class InterHostAllReduce:
    """This host's side of the all-reduce of optimizer ``optimizer_index``: averages one shard, and receives the other
    shards.

    ``hosts``: first worker of a host -> all its workers. ``averages``: memory for the averages. ``is_lost(hosts)``
    returns True if the coordinator or one of these hosts will send nothing more. ``should_all_gather``: each host
    averages all gradients, without a codec.
    """

    def __init__(
        self,
        optimizer_index: int,
        peers: PeerLinks,
        layout: FlatLayout,
        buckets: Sequence[Bucket],
        averages: SlotGradient,
        hosts: Mapping[int, Sequence[int]],
        is_lost: Callable[[Sequence[int]], bool],
        *,
        use_all_gather: bool,
        codec: Codec | None = None,
    ) -> None:
        self._optimizer_index = optimizer_index
        self._peer_links = peers
        self._rank = peers.rank
        self._is_any_host_lost = is_lost
        self.reducer_ranks = sorted([self._rank, *peers.peer_ranks])
        self._ranks_per_host = [hosts[member] for member in self.reducer_ranks]
        self.workers = sorted(worker for host in hosts.values() for worker in host)
        self._use_all_gather = use_all_gather
        vectors = {vector: averages.gradient[vector] for vector in layout.dense_vector_sizes}
        num_shards = 1 if peers.has_one_reducer else len(self.reducer_ranks)
        if codec is None or use_all_gather:
            self._dense_buffers = DenseReduceBuffers(
                self._rank, self.reducer_ranks, buckets, vectors, num_shards, use_all_gather=use_all_gather
            )
        else:
            self._dense_buffers = CompressedReduceBuffers(
                self._rank, self.reducer_ranks, buckets, vectors, num_shards, codec, peers.flush
            )
        entries = [(param, entry) for param, entry in enumerate(layout.entries) if entry.sparse_row_length]
        sparse_gathers = [
            SparseAllGather(param, entry, self._rank, self.reducer_ranks, averages) for param, entry in entries
        ]
        # chunk index -> buffers of a sparse gradient; these indices follow those of the dense gradient chunks
        self._sparse_gathers = dict(enumerate(sparse_gathers, len(self._dense_buffers.sub_buckets)))
        lock = threading.RLock()
        # Notified when all averages have arrived, or will not arrive.
        self._result_ready_condition = threading.Condition(lock)
        # Notified when the averaging thread has something to do.
        self._averager_wakeup_condition = threading.Condition(lock)
        sub_buckets = [*self._dense_buffers.owned_sub_buckets, *self._sparse_gathers]
        self._reduce_scatter_tracker = reduce_scatter.ReduceScatterTracker(
            self._rank, self.reducer_ranks, sub_buckets, use_all_gather=self._use_all_gather
        )
        self.has_ended = False
        self.is_enabled = False
        self._residual_scale = 1.0
        # Gradient chunk -> the last step whose average was sent since the links were flushed.
        self._last_sent_step_by_sub_bucket: dict[int, int] = {}
        self._last_sparse_sent_step = 0  # the last step whose sparse rows were sent
        # sends averages to the other hosts; used only by the averaging thread
        self._average_sender = PeerSender(peers, optimizer_index)
        self._averaging_thread = threading.Thread(target=self._average_forever, name="paceline-reducer", daemon=True)
        self._buckets = buckets
        self.has_fixed_weights = False  # True if each step has the weights of the last one
        self._early_averages: reduce_scatter.EarlyAverageCounter | None = None
        peers.register_allreduce(optimizer_index, self)

    def bind_gradients(
        self,
        local_gradients: FlatVectors,
        get_local_rows: Callable[[int], EncodedSparseGradient],
        output_slot: SlotGradient | None,
    ) -> None:
        """Sets the source of this host's gradients. ``get_local_rows(param)`` returns a sparse gradient.
        ``output_slot``: a second buffer for the averages, or None."""
        self._get_local_sparse_gradient = get_local_rows
        self._average_copy_slot = output_slot
        self._dense_buffers.bind_gradients(local_gradients)
        if not self._use_all_gather:
            self._averaging_thread.start()

    def announce_early_averages(self, announce: Callable[[int, int], None]) -> None:
        """From now on, calls ``announce(step, count)`` when the first ``count`` buckets have an average, by the weights
        of the last step. In the first step, all workers weigh the same."""
        buffers = self._dense_buffers
        self._announce_early_averages = announce
        self._reduce_scatter_tracker.host_weights = tuple(len(h) / len(self.workers) for h in self._ranks_per_host)
        self._early_averages = reduce_scatter.EarlyAverageCounter(
            [
                {
                    (reducer, sub_bucket)
                    for reducer, sub_bucket in product(self.reducer_ranks, sub_buckets)
                    if len(buffers.shard_view(buffers.averages, sub_bucket, reducer))
                }
                for sub_buckets in buffers.sub_buckets_by_bucket
            ]
        )

    def _count_early_average(self, step: int, reducer: int, sub_bucket: int) -> None:
        if self._early_averages is None:
            return
        with self._result_ready_condition:
            # After a cancellation, the second buffer has this worker's own gradient.
            if self.has_ended or self._reduce_scatter_tracker.is_cancelled(step):
                return
            for index in self._early_averages.on_average(step, reducer, sub_bucket):
                if self._average_copy_slot is not None:
                    vector = self._buckets[index].vector_name
                    span = slice(self._buckets[index].start, self._buckets[index].stop)
                    self._average_copy_slot.gradient[vector][span] = self._dense_buffers.averages[vector][span]
                self._announce_early_averages(step, index + 1)

    def stop(self) -> None:
        self.is_enabled = False
        self._mark_ended()

    def _mark_ended(self) -> None:
        with self._result_ready_condition:
            self.has_ended = True
            self._result_ready_condition.notify_all()
            self._averager_wakeup_condition.notify_all()

    def start_average(self, step: int, *, is_enabled: bool) -> None:
        with self._result_ready_condition:
            self.is_enabled = is_enabled
            if step != self._reduce_scatter_tracker.step:
                if self._reduce_scatter_tracker.is_average_usable:
                    self._dense_buffers.commit_error_feedback(self._reduce_scatter_tracker.step, self._residual_scale)
                self._residual_scale = 1.0
                self._reduce_scatter_tracker.start_step(step)
                self._result_ready_condition.notify_all()
                self._notify_waiters()

    def _notify_waiters(self) -> None:
        """Wakes only the threads that have work, since a needless wake-up costs more than checking for work."""
        tracker = self._reduce_scatter_tracker
        step = self._reduce_scatter_tracker.step
        if not self._use_all_gather and (tracker.has_ready_sub_bucket or tracker.should_announce_averages):
            self._averager_wakeup_condition.notify_all()
        is_done = tracker.has_all_gradients(step) if self._use_all_gather else tracker.is_complete(step)
        if is_done or tracker.is_cancelled(step):
            self._result_ready_condition.notify_all()

    # --- own gradients ---

    def reduce_buckets(self, buckets: Iterable[int], *, is_final: bool = False) -> None:
        """Sends these buckets of gradients to the hosts that average them. ``is_final``: also sends all sparse rows."""
        peer_sender = PeerSender(self._peer_links, self._optimizer_index)
        self._send_gradient_shards(peer_sender, buckets)
        if is_final:
            self._send_sparse_rows(peer_sender)
            final_message = reduce_scatter.GradientsSent(self._optimizer_index, self._reduce_scatter_tracker.step)
            peer_sender.enqueue_for_all(final_message)
        peer_sender.flush()
        if is_final:
            if self.has_fixed_weights:
                with self._result_ready_condition:
                    tracker = self._reduce_scatter_tracker
                    tracker.set_host_weights(tracker.step, tracker.host_weights)
            self.on_message(self._rank, final_message, 0)
            self._cancel_step_if_link_failed()

    def _send_gradient_shards(self, peer_sender: PeerSender, bucket_indices: Iterable[int]) -> None:
        step = self._reduce_scatter_tracker.step
        for bucket_index in bucket_indices:
            for sub_bucket in self._dense_buffers.sub_buckets_by_bucket[bucket_index]:
                message = reduce_scatter.GradientShard(self._optimizer_index, step, sub_bucket)
                for peer in self._peer_links.peer_ranks:
                    if shard := self._dense_buffers.gradient_payload(sub_bucket, peer, step):
                        peer_sender.enqueue(peer, message, shard)
                self.on_message(self._rank, message, 0)

    def _send_sparse_rows(self, peer_sender: PeerSender) -> None:
        step = self._reduce_scatter_tracker.step
        if self._sparse_gathers and self._last_sparse_sent_step == step:
            self._peer_links.flush()  # wait for the earlier rows to arrive before overwriting their buffer
        self._last_sparse_sent_step = step
        for sub_bucket, sparse_gather in self._sparse_gathers.items():
            count, payload = sparse_gather.pack_local_gradient(
                self._get_local_sparse_gradient(sparse_gather.param_index), step
            )
            size = len(payload)
            for start in range(0, max(size, 1), FRAGMENT_BYTES):
                stop = min(start + FRAGMENT_BYTES, size)
                message = reduce_scatter.SparseRowsFragment(
                    self._optimizer_index, step, sub_bucket, count, start, stop == size
                )
                for peer in self._peer_links.peer_ranks:
                    peer_sender.enqueue(peer, message, payload[start:stop])
            self.on_message(self._rank, message, 0)

    def finish_average(self, step: int, weights: Mapping[int, float]) -> bool:
        if not weights:
            return False
        host_weights = [sum(weights.get(worker, 0.0) for worker in host) for host in self._ranks_per_host]
        total = sum(host_weights)
        with self._result_ready_condition:
            self._reduce_scatter_tracker.set_host_weights(step, [weight / total for weight in host_weights])
            self._notify_waiters()
        has_arrived = self._wait_for_average(step)
        if has_arrived and self._average_copy_slot is not None:
            for vector, averages in self._dense_buffers.averages.items():
                self._average_copy_slot.gradient[vector].copy_(averages)
            for sparse_gather in self._sparse_gathers.values():
                sparse_gather.copy_average_to_slot(self._average_copy_slot)
        return has_arrived

    def _wait_for_average(self, step: int) -> bool:
        with self._result_ready_condition:
            # Checks for cancellation first: even a complete average may have been cancelled.
            while not self._reduce_scatter_tracker.is_cancelled(step):
                if self._reduce_scatter_tracker.is_complete(step):
                    return True
                if self.has_ended or self._is_any_host_lost(self._reduce_scatter_tracker.missing_ranks(step)):
                    return False
                if (
                    self._use_all_gather
                    and self._reduce_scatter_tracker.has_ready_sub_bucket
                    and self._reduce_scatter_tracker.has_all_gradients(step)
                ):
                    # no need to release the lock: all gradients of this step have arrived
                    self._average_and_mark_sub_bucket(
                        self._reduce_scatter_tracker.step,
                        self._reduce_scatter_tracker.host_weights,
                        *self._reduce_scatter_tracker.pop_ready_sub_bucket(),
                    )
                else:
                    self._result_ready_condition.wait(_POLL_INTERVAL_S)
            return False

    @property
    def is_step_cancelled(self) -> bool:
        return self._reduce_scatter_tracker.is_cancelled(self._reduce_scatter_tracker.step)

    def scale_residual(self, scale: float) -> None:
        self._residual_scale = scale

    def cancel_step(self) -> None:
        """Tells all hosts that this step's average will not be used, and waits until they have received the message."""
        if not self.is_enabled:
            return
        message = reduce_scatter.AverageCancelled(self._optimizer_index, self._reduce_scatter_tracker.step)
        for peer in self._peer_links.peer_ranks:
            self._peer_links.send(peer, message)
        self.on_message(self._rank, message, 0)
        self.flush()

    def flush(self) -> None:
        self._peer_links.flush()

    # --- messages of other reducers; called by the links' threads ---

    def on_link_closed(self) -> None:
        self._cancel_step_if_link_failed()
        with self._result_ready_condition:
            self._result_ready_condition.notify_all()

    def _cancel_step_if_link_failed(self) -> None:
        """At ``overlap``, tells the other hosts that this one has lost a link, and so cannot average its shard. Their
        own links are intact, so they would wait for it."""
        if self._early_averages is None or not self._peer_links.has_failed_link:
            return
        with self._result_ready_condition:
            tracker = self._reduce_scatter_tracker
            if tracker.have_all_sent_gradients(tracker.step):
                return
            message = reduce_scatter.AverageCancelled(self._optimizer_index, tracker.step)
            self.on_message(self._rank, message, 0)
        for peer in self._peer_links.peer_ranks:
            self._peer_links.send_at_once(peer, message)

    def get_buffer(self, sender: int, message: Any, size_bytes: int) -> memoryview | None:
        """Returns the memory for a message's payload, or None if the message is invalid."""
        match message:
            case reduce_scatter.SparseRowsFragment(sub_bucket=sub_bucket) if sub_bucket in self._sparse_gathers:
                return self._sparse_gathers[sub_bucket].get_buffer(sender, message, size_bytes)
            case reduce_scatter.GradientShard(sub_bucket=sub_bucket, step=step):
                return self._dense_buffers.gradient_recv_buffer(sender, sub_bucket, step, size_bytes)
            case reduce_scatter.AveragedShard(sub_bucket=sub_bucket):
                return self._dense_buffers.average_recv_buffer(sender, sub_bucket, size_bytes)
        return None

    def on_message(self, sender: int, message: Any, size_bytes: int) -> None:
        """Handles a message from another host or from this worker.

        ``size_bytes``: the size of its payload, which is already in its buffer. Raises InvalidMessageError.
        """
        if isinstance(message, reduce_scatter.CoalescedMessages):
            for inline in message.messages:
                self._handle_inline_message(sender, inline)
            return
        is_local = sender == self._rank
        tracker = self._reduce_scatter_tracker
        if isinstance(message, reduce_scatter.GradientShard | reduce_scatter.AveragedShard) and not (
            size_bytes or is_local
        ):
            raise InvalidMessageError(
                f"worker {sender} sent a {type(message).__name__} of sub-bucket {message.sub_bucket} without values"
            )
        if isinstance(message, reduce_scatter.AveragedShard):
            self._dense_buffers.on_average_received(sender, message.sub_bucket)
            self._count_early_average(message.step, sender, message.sub_bucket)
            return  # wakes no thread: threads wait only for the message that all averages were sent
        if isinstance(message, reduce_scatter.GradientShard) and not is_local:
            self._dense_buffers.on_gradient_received(sender, message.sub_bucket, message.step)
        with self._result_ready_condition:
            match message:
                case reduce_scatter.SparseRowsFragment(step=step, sub_bucket=sub_bucket):
                    if sub_bucket not in self._sparse_gathers:
                        raise InvalidMessageError(
                            f"worker {sender} sent rows of sub-bucket {sub_bucket}, which is not sparse"
                        )
                    if not is_local:
                        self._sparse_gathers[sub_bucket].validate_and_record_fragment(sender, message, size_bytes)
                    if is_local or message.is_last:
                        tracker.on_gradient_shard(sender, step, sub_bucket)
                case reduce_scatter.GradientShard(step=step, sub_bucket=sub_bucket):
                    tracker.on_gradient_shard(sender, step, sub_bucket)
                case reduce_scatter.GradientsSent(step=step):
                    tracker.on_gradients_sent(sender, step)
                case reduce_scatter.AveragesSent(step=step):
                    tracker.on_averages_sent(sender, step)
                case reduce_scatter.AverageCancelled(step=step):
                    tracker.on_cancelled(sender, step)
            self._notify_waiters()

    def _handle_inline_message(self, sender: int, inline: reduce_scatter.InlineMessage) -> None:
        if inline.payload:
            buffer = self.get_buffer(sender, inline.message, len(inline.payload))
            if buffer is None:
                description = f"{len(inline.payload)} bytes of a {type(inline.message).__name__}"
                raise InvalidMessageError(f"worker {sender} sent {description} inline, which are not expected")
            buffer[:] = inline.payload
        self.on_message(sender, inline.message, len(inline.payload))

    # --- averaging ---

    def _average_forever(self) -> None:
        while (work := self._wait_for_sub_bucket()) is not None:
            self._average_and_mark_sub_bucket(*work)

    def _average_and_mark_sub_bucket(self, step: int, coefs: Sequence[float], sub_bucket: int, version: int) -> None:
        try:
            self._average_sub_bucket(step, sub_bucket, coefs)
        except Exception:  # the coordinator continues without this host's averages
            logger.exception("averaging the gradients of all machines has failed")
            self._mark_ended()
        else:
            with self._result_ready_condition:
                self._reduce_scatter_tracker.mark_averaged(step, sub_bucket, version, coefs)

    def _wait_for_sub_bucket(self) -> tuple[int, Sequence[float], int, int] | None:
        """Waits for a gradient chunk that all hosts have sent.

        Returns the step number, the hosts' averaging coefficients, the chunk's index and a token for recording its
        average. Returns None when the all-reduce has ended.
        """
        tracker = self._reduce_scatter_tracker
        while True:
            with self._averager_wakeup_condition:
                if self.has_ended:
                    return None
                step = tracker.step
                if tracker.has_ready_sub_bucket:
                    return step, tracker.host_weights, *tracker.pop_ready_sub_bucket()
                is_averaged = tracker.should_announce_averages
            if is_averaged:
                self._average_sender.enqueue_for_all(reduce_scatter.AveragesSent(self._optimizer_index, step))
            self._average_sender.flush()
            if is_averaged:
                self.on_message(self._rank, reduce_scatter.AveragesSent(self._optimizer_index, step), 0)
            with self._averager_wakeup_condition:
                while not (self.has_ended or tracker.has_ready_sub_bucket or tracker.should_announce_averages):
                    self._averager_wakeup_condition.wait()

    def _average_sub_bucket(self, step: int, sub_bucket: int, coefs: Sequence[float]) -> None:
        if sub_bucket in self._sparse_gathers:
            self._sparse_gathers[sub_bucket].compute_average(coefs, step)
            return
        if self._last_sent_step_by_sub_bucket.get(sub_bucket) == step:
            self._peer_links.flush()  # wait for the earlier average to arrive before overwriting its memory
            self._last_sent_step_by_sub_bucket.clear()
        self._dense_buffers.compute_average(sub_bucket, step, coefs)
        if self._use_all_gather:
            return
        self._last_sent_step_by_sub_bucket[sub_bucket] = step
        message = reduce_scatter.AveragedShard(self._optimizer_index, step, sub_bucket)
        average = self._dense_buffers.average_payload(sub_bucket, step)
        for peer in self._peer_links.peer_ranks:
            self._average_sender.enqueue(peer, message, average)
        self._count_early_average(step, self._rank, sub_bucket)
