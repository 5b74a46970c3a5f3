"""Sends a remote worker's gradients to its proxy, to servers, or to an all-reduce between hosts.

gradients --> remote_gradients.py --> link --> remote_gradients_proxy.py
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import msgspec
import torch
from torch import optim

from paceline.core.exchange.clip_coef import ClipCoefTracker
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.exchange.replica import PrivateGradientBuffer
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.sparse_gradients import EncodedSparseGradient, count_value_rows
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.bucket_publisher import ReadyBucketPublisher
from paceline.hosts.allreduce.compressed_push_pull import WorkerCompressor
from paceline.hosts.allreduce.gradient_buckets import Bucket, BucketHooks, make_buckets
from paceline.hosts.allreduce.mirror import HostMirror
from paceline.hosts.allreduce.placement import has_sparse_params
from paceline.hosts.allreduce.sparse_allgather import view_encoded_sparse_gradient, write_sparse_gradient
from paceline.hosts.remote.rpc_client import RpcClient
from paceline.hosts.servers.server_links import ShardedPushPull
from paceline.network.link import LinkEndedError
from paceline.network.tensor_inbox import send_range
from paceline.protocol.hosts.clipped_residuals import ResidualScaler
from paceline.protocol.hosts.rpc_methods import Notifications, PushedGradientsInfo

# (name, tensor, start, stop): sends values ``[start, stop)``.
OutgoingRange: TypeAlias = tuple[str, torch.Tensor, int, int]


class RemoteGradientSender(DistOptimizerBase):
    """Sends the gradients of one optimizer. The subclass ``RemoteOptimizer`` allocates the gradient buffer."""

    clipping: ClipCoefTracker
    ready_bucket_publisher: ReadyBucketPublisher

    def __init__(
        self,
        client: RpcClient,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        sparse_param_ids: set[int],
        index: int,
    ) -> None:
        job = client.job
        super().__init__(optimizer, names, sparse_param_ids, job, job.pace)
        self.index = index
        self._rank = client.rank
        self._pace = job.pace
        self._channel = client.channel
        self._coalescer = client.coalescer
        # Compresses gradients for the coordinator; None: no compression.
        self._compressor: WorkerCompressor | None = None
        self._residual_scaler = ResidualScaler()
        # Sends gradients during backward; None: only ``step()`` sends them.
        self.bucket_hooks: BucketHooks | None = None
        self.uses_coordinator_memory = False
        self.host_mirror: HostMirror | None = None  # this host's copy of the parameters, if its workers share one
        self.is_in_allreduce = False  # True if this optimizer's gradients are averaged between hosts
        self.may_join_group = False  # True if this optimizer can join an all-reduce that is formed during the run
        self.allreduce: AllReduce | None = None  # averages gradients with other workers; None: no all-reduce
        # factory for the all-reduce; set only in a host's lowest rank
        self.make_allreduce: Callable[[], AllReduce] | None = None
        # last arguments of ``start_average``: step number, whether to average
        self._last_start_average_args: tuple[int, bool] | None = None
        # Private buffer for this worker's own gradients. Used if the coordinator's memory is to receive only averages.
        self.private_gradient_buffer: PrivateGradientBuffer | None = None
        # Sends gradients to servers on other hosts; None if there are none.
        self.server_push_pull: ShardedPushPull | None = None
        self.is_finite = True  # False if the last gradient had NaN or infinity
        self._was_norm_requested = False  # True if the script has requested the gradient norm for the next step
        self._memory: OptimizerMemory | None = None
        sizes = self.spec.param_layout.dense_vector_sizes
        self.full_vector_buckets: Sequence[Bucket] = [Bucket(vector, 0, size, ()) for vector, size in sizes.items()]
        self.active_buckets: Sequence[Bucket] = self.full_vector_buckets
        # Buckets of gradients to send during backward.
        self.overlap_buckets: Sequence[Bucket] = make_buckets(self.spec.param_layout)

    @property
    def has_shared_gradient_buffer(self) -> bool:
        """True if other processes read this worker's gradients from shared memory."""
        return self.uses_coordinator_memory or self.host_mirror is not None

    @property
    def memory(self) -> OptimizerMemory:
        assert self._memory is not None
        return self._memory

    def start_average(self, step: int, is_enabled: bool) -> None:
        self._last_start_average_args = step, is_enabled
        if self.allreduce is not None:
            self.allreduce.start_average(step, is_enabled=is_enabled)

    @property
    def is_allreduce_enabled(self) -> bool:
        return self.is_in_allreduce and (self.allreduce is None or self.allreduce.is_enabled)

    def stop_allreduce(self) -> None:
        self.is_in_allreduce = False
        self.make_allreduce = None
        if self.allreduce is not None:
            self.allreduce.stop()
            self.allreduce = None

    def prepare_for_new_group(self) -> None:
        """Resets the bucket and step state of the previous all-reduce, and stops compressing gradients for the
        coordinator."""
        if self.bucket_hooks is not None:
            self.bucket_hooks.remove_hooks()
            self.bucket_hooks = None
        self.active_buckets = self.full_vector_buckets
        self.overlap_buckets = make_buckets(self.spec.param_layout)
        self._last_start_average_args = None
        self._compressor = None

    def enable_overlap(self, is_muted: Callable[[], bool]) -> None:
        """From now on, sends each bucket of gradients during backward, unless ``is_muted()``."""
        self.active_buckets = self.overlap_buckets
        self.bucket_hooks = BucketHooks(self.replica, self.active_buckets, self._send_ready_bucket)
        self.bucket_hooks.should_ignore_backward = is_muted

    def _send_ready_bucket(self, index: int) -> None:
        if self.allreduce is not None and self.allreduce.is_enabled:
            self.allreduce.reduce_buckets([index])
        elif not self.has_shared_gradient_buffer:
            with suppress(LinkEndedError):  # the next optimizer step raises the error
                self._send_ranges(self._route_dense_gradients([self.active_buckets[index]]))

    def push(self, *, skip_gradient: bool) -> PushedGradientsInfo:
        """Sends the gradients for an optimizer step, unless they were sent when the script requested their norm.
        Returns a description of the gradients for the proxy. ``skip_gradient``: the step must not use them."""
        if skip_gradient:
            if self.is_allreduce_enabled and self.allreduce is not None:
                self.allreduce.cancel_step()
            return PushedGradientsInfo()
        clip_coef = self.clipping.reusable_clip_coef()
        if clip_coef is not None:
            scale = self._residual_scaler.scale_after_step(clip_coef)
            for encoder in (self._compressor, self.allreduce):
                if encoder is not None:
                    encoder.scale_residual(scale)
            return PushedGradientsInfo(
                bytes(self.replica.worker_slot.gradient_mask), {}, self._can_aggregate, clip_coef, self.is_finite
            )
        mask, row_counts, is_deferred = self._send_remaining_gradients()
        return PushedGradientsInfo(mask, row_counts, is_deferred, is_finite=self.is_finite)

    def push_for_norm(self) -> PushedGradientsInfo:
        """Sends the gradients when the script requests their norm, and returns their description for the proxy."""
        mask, row_counts, is_deferred = self._send_remaining_gradients()
        if self.server_push_pull is not None and is_deferred:
            with self._channel.exit_on_disconnect():
                # The coordinator needs all gradients to compute the norm.
                self._send_ranges(self._iter_uncompressed_gradients())
            row_counts = self._sparse_row_counts()
        self._was_norm_requested = True
        self.clipping.on_norm_computed(
            is_reusable=self.bucket_hooks is not None and self.is_finite and self.server_push_pull is None
        )
        return PushedGradientsInfo(mask, row_counts, is_deferred)

    def _send_remaining_gradients(self) -> tuple[bytes, dict[int, int], bool]:
        """Sends the gradients that were not sent during backward, or starts their all-reduce.

        Returns a mask of the parameters with gradients, the row count of each sparse gradient, and whether the
        gradients go to an all-reduce or to servers rather than to the proxy.
        """
        if self.bucket_hooks is not None:
            bucket_indices: Sequence[int] = self.bucket_hooks.write_remaining_gradients()
            self.is_finite = self.bucket_hooks.were_gradients_finite
        else:
            self.is_finite = self.replica.write_gradients()
            bucket_indices = range(len(self.active_buckets))
        unsent = [self.active_buckets[index] for index in bucket_indices]
        slot = self.replica.worker_slot
        allreduce = self.allreduce
        if self.server_push_pull is not None and self.is_finite:
            with self._channel.exit_on_disconnect():
                self._send_ranges(self._route_dense_gradients(unsent))
                counts = self.server_push_pull.push_sparse(self._channel.link, slot)
                self.server_push_pull.flush()  # all gradients must arrive before the next call, which starts the step
            return bytes(slot.gradient_mask), counts, True
        is_deferred = self._can_aggregate and self.is_finite
        if self.is_allreduce_enabled and self._was_norm_requested and (unsent or has_sparse_params(self.spec)):
            is_deferred = False  # the gradient was already all-reduced to compute its norm
        # True if proxies read the gradients from the coordinator's memory, and send them to other hosts.
        is_read_by_proxies = self.uses_coordinator_memory and not self.is_in_allreduce
        if allreduce is not None and (is_deferred or is_read_by_proxies):
            allreduce.reduce_buckets(bucket_indices, is_final=True)
        elif self.has_shared_gradient_buffer or (allreduce is not None and allreduce.is_enabled):
            self.send_local_gradient()
        else:
            with self._channel.exit_on_disconnect():
                for outgoing in (
                    self._iter_gradient_ranges_to_send(unsent)
                    if self.server_push_pull is None
                    else self._iter_uncompressed_gradients()
                ):
                    self._coalescer.send_range(*outgoing)
        return bytes(slot.gradient_mask), self._sparse_row_counts(), is_deferred

    @property
    def _can_aggregate(self) -> bool:
        return self.host_mirror is not None or self.is_allreduce_enabled

    def send_local_gradient(self) -> None:
        """Sends this worker's own gradient to the coordinator, and skips the all-reduce in this step."""
        if self.allreduce is not None:
            self.allreduce.cancel_step()
        if not self.uses_coordinator_memory:
            self._send_buckets(self.full_vector_buckets)
        # Overwrites the averages in shared memory with this worker's own gradient.
        elif self.private_gradient_buffer is not None:
            slot = self.replica.worker_slot
            layout = self.spec.param_layout
            for vector in layout.dense_vector_sizes:
                slot.gradient[vector].copy_(self.private_gradient_buffer.gradient[vector])
            for param in self.private_gradient_buffer.sparse_indices:
                write_sparse_gradient(self.local_sparse_gradient(param).decoded, slot, param, layout.entries[param])

    def push_local_update(self, notifications: list[Any]) -> None:
        """Sends the result of the optimizer steps that this worker has taken without synchronizing.

        ``notifications``: the queued reports of these steps. Flags the report of the last step that was not skipped, so
        that the proxy uses the result.
        """
        for index in range(len(notifications) - 1, -1, -1):
            notification = notifications[index]
            if (
                notification.is_call_to(Notifications.report_local_step)
                and notification.dist_optimizer == self.index
                and not notification.skip_gradient
                and notification.nonfinite_param is None
            ):
                mask = self._write_local_update()
                self._send_buckets(self.full_vector_buckets)
                self.reset_for_next_gradient()
                notifications[index] = msgspec.structs.replace(notification, has_update=True, mask=mask)
                return

    def flush(self) -> None:
        """Blocks until all sent gradients have arrived. Only then may they be overwritten, since a link may have to
        resend lost data."""
        if self.allreduce is not None:
            self.allreduce.flush()
        with self._channel.exit_on_disconnect():
            if self.server_push_pull is not None:
                self.server_push_pull.flush()
            if not self.has_shared_gradient_buffer:
                self._channel.link.flush()

    def _send_buckets(self, selected_buckets: Sequence[Bucket]) -> None:
        with self._channel.exit_on_disconnect():
            self._send_ranges(self._iter_gradient_ranges_to_send(selected_buckets))

    def _send_ranges(self, ranges: Iterable[OutgoingRange]) -> None:
        for outgoing in ranges:
            send_range(self._channel.link, *outgoing)

    def _iter_gradient_ranges_to_send(self, selected_buckets: Sequence[Bucket]) -> Iterable[OutgoingRange]:
        """Yields what to send: the dense gradients in these buckets, and the rows of all sparse gradients."""
        yield from self._route_dense_gradients(selected_buckets)
        slot = self.replica.worker_slot
        for index, signed_count in self._sparse_row_counts().items():
            entry = self.spec.param_layout.entries[index]
            row_indices = slot.sparse_indices[index][1 : abs(signed_count) + 1]
            values = self.spec.param_layout.param_view(entry, slot.gradient[entry.vector_name]).view(-1)
            size = count_value_rows(row_indices) * entry.sparse_row_length
            yield f"numbers/{self.index}/{index}", row_indices, 0, len(row_indices)
            yield f"values/{self.index}/{index}", values[:size], 0, size

    def _route_dense_gradients(self, selected_buckets: Sequence[Bucket]) -> Iterable[OutgoingRange]:
        """Sends buckets of gradients to servers on other hosts, and yields the gradients for the coordinator.
        Compresses gradients if the run has a codec."""
        vectors = self.replica.worker_slot.gradient
        compressor = self._compressor
        if self.server_push_pull is not None:
            self.server_push_pull.push_dense(selected_buckets, vectors)
            selected_buckets = self.server_push_pull.coordinator_param_range.intersect_buckets(selected_buckets)
        for name, data in () if compressor is None else compressor.encode_gradients(selected_buckets, vectors):
            yield name, data, 0, len(data)
        for bucket in selected_buckets:
            if compressor is None or bucket.vector_name not in compressor.compressed_vector_names:
                yield (
                    f"gradient/{self.index}/{bucket.vector_name}",
                    vectors[bucket.vector_name],
                    bucket.start,
                    bucket.stop,
                )

    def _iter_uncompressed_gradients(self) -> Iterable[OutgoingRange]:
        for vector, size in self.spec.param_layout.dense_vector_sizes.items():
            yield f"gradient/{self.index}/{vector}", self.replica.worker_slot.gradient[vector], 0, size
        yield from self._iter_gradient_ranges_to_send(())

    def _sparse_row_counts(self) -> dict[int, int]:
        """Maps each embedding table's index to the row count of its gradient, negative if a row occurs twice."""
        slot = self.replica.worker_slot
        return {
            index: int(row_buffer[0]) for index, row_buffer in slot.sparse_indices.items() if slot.gradient_mask[index]
        }

    def local_sparse_gradient(self, param: int) -> EncodedSparseGradient:
        return view_encoded_sparse_gradient(self.replica.gradient_buffer, param, self.spec.param_layout.entries[param])

    def record_clip_coef(self, clip_coef: torch.Tensor) -> None:
        self.clipping.record_clip_coef(clip_coef)

    def reset_for_next_gradient(self, *, skip_gradient: bool = False) -> None:
        """Prepares for the next gradient. ``skip_gradient``: the last optimizer step has not used this worker's
        gradient."""
        applied = self.is_finite and not skip_gradient
        if self._compressor is not None:
            self._compressor.end_step(applied=applied)
        if self.server_push_pull is not None:
            self.server_push_pull.end_step(applied=applied)
        self._was_norm_requested = False
        self.ready_bucket_publisher.reset_for_next_step()
        self.clipping.reset()
        if self.bucket_hooks is not None:
            self.bucket_hooks.reset_for_next_step()

    def _write_local_update(self) -> bytes:
        """Fills the send buffer after local steps: with parameters under ``--pace local``, otherwise with gradients.
        Returns a byte for each parameter: 1 if it has changed, or has a gradient."""
        assert self.inner_optimizer is not None
        if not self._pace.averages_parameters:
            self.inner_optimizer.reset_gradient_sum()
            return bytes(self.replica.worker_slot.gradient_mask)
        entries = self.spec.param_layout.entries
        vectors = self.replica.worker_slot.gradient
        with torch.no_grad():
            mask = bytearray()
            for entry, parameter, shared in zip(entries, self.parameters, self.replica.shared_parameters, strict=True):
                own = self.spec.param_layout.param_view(entry, vectors[entry.vector_name]).copy_(parameter)
                mask.append(not torch.equal(own, shared))
            for vector in () if self._compressor is None else self._compressor.compressed_vector_names:
                vectors[vector].sub_(self.memory.params[vector])  # the parameters' change since the last average
        return bytes(mask)

    def first_nonfinite_param(self) -> int | None:
        """Returns the index of the first parameter whose gradient has NaN or infinity; None if all are finite."""
        if self.replica.has_finite_gradients():
            return None
        gradients = [p.grad for p in self.parameters]
        return next(i for i, g in enumerate(gradients) if g is not None and not torch.isfinite(g.to_dense()).all())
