"""Receives a remote worker's gradients in its proxy on the coordinator's host, and prepares them for the step.

remote_gradients.py --> link --> remote_gradients_proxy.py --> core/exchange/dist_optimizer.py
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.worker_slot import WorkerSlot
from paceline.core.params import sparse_gradients
from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout
from paceline.core.process.process_context import ProcessContext
from paceline.errors import ConfigError
from paceline.hosts.allreduce.compressed_push_pull import CoordinatorCompressor
from paceline.hosts.allreduce.gradient_buckets import make_buckets
from paceline.hosts.allreduce.reducers import should_all_gather
from paceline.hosts.codecs import codec_registry
from paceline.hosts.links.worker_link_proxy import WorkerConnection
from paceline.hosts.proxy.host_aggregation_proxy import AggregatingPusher, ProxyGradientPusher, opt_out_of_aggregation
from paceline.hosts.proxy.regrouping_proxy import GroupMembership
from paceline.hosts.servers.server_sharding import param_range_of_servers
from paceline.network.tensor_inbox import TensorInbox
from paceline.protocol import messages
from paceline.protocol.hosts import mirror_messages
from paceline.protocol.hosts.rpc_methods import OptimizerDescription, PushedGradientsInfo


class ProxyGradientReceiver:
    """Receives a remote worker's gradients for optimizer ``index``.

    ``dist_optimizer``: the proxy's own wrapped optimizer, which applies the steps. The subclass ``ProxyOptimizer``
    sends the new parameters.
    """

    def __init__(
        self,
        dist_optimizer: DistOptimizer,
        index: int,
        description: OptimizerDescription,
        context: ProcessContext,
        channel: WorkerConnection,
    ) -> None:
        spec = dist_optimizer.spec
        job = context.job
        self.dist_optimizer = dist_optimizer
        self.index = index
        self._param_placement = description.param_placement
        self._context = context
        self._channel = channel
        self._inbox = channel.inbox
        self._layout = spec.param_layout
        self._worker_slot = dist_optimizer.memory.worker_slots[context.rank]
        self.has_remote_servers = spec.num_server_hosts > 1  # True if several hosts have parameter servers
        # The parameters that servers on the coordinator's host update. None if these servers update all parameters.
        self._local_servers_param_range = (
            param_range_of_servers(spec, range(0, spec.max_servers, spec.num_server_hosts))
            if self.has_remote_servers
            else None
        )
        self._is_sync_pace = job.pace.averages_gradients
        in_slot = self._is_sync_pace or self.has_remote_servers
        self._received_gradients = ReceivedGradients(
            self._inbox, index, self._layout, self._worker_slot, in_slot=in_slot
        )
        self._codec = codec_registry.make_codec(job.codec)
        if warning := codec_registry.uncompressed_dtypes_warning(job.codec, self._layout):
            context.channel.send(messages.UserNotice(warning, messages.SHOW_ONCE))
        # Compresses parameters for the worker; None: no compression.
        self._compressor: CoordinatorCompressor | None = None
        self._create_compressor()
        self._sent_bytes = 0
        self._membership = GroupMembership(dist_optimizer.memory, context)
        self._start_aggregation(description.same_host_ranks, description.allreduce_ranks)

    def _start_aggregation(self, same_host_ranks: Sequence[int], allreduce_ranks: Sequence[int]) -> None:
        dist_optimizer = self.dist_optimizer
        self._same_host_ranks = same_host_ranks or [self._context.rank]
        self._allreduce_ranks = allreduce_ranks
        # Lets a host's workers send only their average; None if each worker sends its own gradient.
        self._aggregating_pusher: AggregatingPusher | None = None
        if same_host_ranks and dist_optimizer.step_synchronizer is not None:
            self._aggregating_pusher = AggregatingPusher(
                dist_optimizer.step_synchronizer,
                dist_optimizer.memory,
                self._context,
                same_host_ranks,
                allreduce_ranks,
                self._fetch_average,
                self._fetch_local_gradient,
                use_all_gather=should_all_gather(self._layout),
                deaths=self._membership,
            )
        else:
            opt_out_of_aggregation(dist_optimizer.memory, self._context)

    def _create_compressor(self) -> None:
        if self._codec is not None and self._param_placement == mirror_messages.PRIVATE_COPY:
            dense_buckets = (
                make_buckets(self._layout)
                if self._local_servers_param_range is None
                else self._local_servers_param_range.intersect_buckets(make_buckets(self._layout))
            )
            self._compressor = CoordinatorCompressor(self._codec, dense_buckets, f"{self.index}", self._inbox)

    @property
    def _pusher(self) -> ProxyGradientPusher:
        pusher = self.dist_optimizer.pusher
        assert isinstance(pusher, ProxyGradientPusher), "the context of a proxy has its hooks"
        return pusher

    def receive_gradients(self, pushed: PushedGradientsInfo, *, is_compressed: bool = True) -> None:
        """Prepares a remote worker's gradients for an optimizer step, or to compute their norm. Raises ConfigError.

        Pass ``is_compressed=False`` if the worker has sent them uncompressed although the run has a codec."""
        self._pusher.received_clip_coef = pushed.clip_coef
        if pushed.is_sent_on_request:
            self._use_deferred_gradients(pushed.has_grad_mask, pushed.sparse_row_counts)
            if self._compressor is not None and is_compressed:
                self._compressor.decode_gradients(self._received_gradients.flat_gradients)
        elif self._is_sync_pace and not self.has_remote_servers and pushed.is_finite:
            self._use_slot_gradients(pushed.has_grad_mask, pushed.sparse_row_counts)
        else:
            self._assign_param_grads(pushed.has_grad_mask, pushed.sparse_row_counts)

    def _use_slot_gradients(self, mask: bytes, row_counts: dict[int, int]) -> None:
        """Uses the gradients that arrived in shared memory. The worker has checked them for NaN and infinity."""
        self._reset_and_decode_gradients(mask)
        for param_index in (
            self._worker_slot.sparse_indices
            if mask and self._param_placement != mirror_messages.COORDINATOR_MEMORY
            else ()
        ):
            if mask[param_index]:
                self._received_gradients.read_sparse_rows(param_index, row_counts)
            else:
                # Reset the row count; otherwise the rows of an earlier step would be averaged again.
                self._received_gradients.write_row_count(param_index, 0)
        self._pusher.has_grad_mask = mask or None

    def _use_deferred_gradients(self, mask: bytes, row_counts: dict[int, int]) -> None:
        """Prepares a step with gradients that the worker averages on its host, or sends directly to servers."""
        if (self._aggregating_pusher is None and not self.has_remote_servers) or len(mask) != len(
            self.dist_optimizer.parameters
        ):
            raise ConfigError(f"worker {self._channel.rank} sent the average gradient of {len(mask)} parameters")
        self._clear_gradients()
        for param_index in (
            self._worker_slot.sparse_indices if self._param_placement != mirror_messages.COORDINATOR_MEMORY else ()
        ):
            # Stores only the number of sparse rows. After an all-reduce, the worker sends the rows only on request.
            self._received_gradients.write_row_count(param_index, row_counts.get(param_index, 0))
        self._pusher.has_grad_mask = mask
        if self._aggregating_pusher is not None:
            self._aggregating_pusher.can_average_next_gradient = True

    def _fetch_average(self, step: int, weights: list[float]) -> bool:
        sent_bytes = self._channel.call_worker(mirror_messages.SendAverage(self.index, step, weights)).value
        if not isinstance(sent_bytes, int | None):
            raise ConfigError(f"worker {self._channel.rank} reported {sent_bytes!r} sent bytes")
        self._sent_bytes += sent_bytes or 0
        return sent_bytes is not None

    def _fetch_local_gradient(self) -> None:
        self._channel.call_worker(mirror_messages.SendLocalGradient(self.index))

    def _assign_param_grads(self, mask: bytes, row_counts: dict[int, int]) -> None:
        """Sets ``grad`` of the parameters in ``mask`` to the received gradients, and ``grad`` of all others to None.
        ``row_counts``: index of an embedding table -> number of rows in its gradient. Raises ConfigError."""
        self._reset_and_decode_gradients(mask)
        for param_index, has_gradient in enumerate(mask):
            if has_gradient:
                self.dist_optimizer.parameters[param_index].grad = self._received_gradients.get_gradient(
                    param_index, row_counts
                )

    def _reset_and_decode_gradients(self, mask: bytes) -> None:
        """Clears the last step's gradients. ``mask``: 1 for each parameter with a new gradient. Raises ConfigError."""
        self._clear_gradients()
        self._pusher.has_grad_mask = None
        if self._aggregating_pusher is not None:
            self._aggregating_pusher.can_average_next_gradient = False
        if mask and len(mask) != len(self.dist_optimizer.parameters):
            raise ConfigError(f"received {len(mask)} gradients for {len(self.dist_optimizer.parameters)} parameters")
        if mask and self._compressor is not None and not self.has_remote_servers:
            # With servers on other hosts (``has_remote_servers``), the gradients that arrive here are not compressed.
            self._compressor.decode_gradients(self._received_gradients.flat_gradients)

    def prepare_local_step(self, nonfinite_param: int | None, mask: bytes, *, has_update: bool) -> None:
        """Prepares to record an optimizer step that the worker has taken locally, without synchronizing.

        ``has_update``: True if the worker has also sent the result of its local steps. ``nonfinite_param``: index of a
        parameter whose gradient had NaN or infinity.
        """
        parameters = self.dist_optimizer.parameters
        self._clear_gradients()
        if has_update and self._context.job.pace.averages_parameters:
            if self._compressor is not None:
                latest = self.dist_optimizer.latest_flat_parameters()
                vectors = self._received_gradients.flat_gradients
                self._compressor.decode_gradients(vectors)
                for vector in self._compressor.compressed_vector_names:
                    vectors[vector].add_(latest[vector])  # the worker has sent its difference from the latest values
            with torch.no_grad():
                for param_index, parameter in enumerate(parameters):
                    if mask[param_index : param_index + 1] == b"\0":  # unchanged, whatever a codec has rounded it to
                        parameter.copy_(self.dist_optimizer.replica.shared_parameters[param_index])
                    else:
                        parameter.copy_(self._received_gradients.dense_gradient(param_index))
        elif has_update:
            self._assign_param_grads(mask, {})
        if nonfinite_param is not None:
            if nonfinite_param >= len(parameters):
                raise ConfigError(f"received the number {nonfinite_param} of a parameter; there are {len(parameters)}")
            parameters[nonfinite_param].grad = torch.full_like(parameters[nonfinite_param], torch.nan)

    def _clear_gradients(self) -> None:
        for parameter in self.dist_optimizer.parameters:
            parameter.grad = None


class ReceivedGradients:
    """Receives a remote worker's dense and sparse gradients for optimizer ``index``.

    ``in_slot``: the gradients arrive directly in the worker's buffer in shared memory. The ``row_counts`` argument of
    the methods maps the index of an embedding table to its gradient's row count, negative if a row occurs twice.
    Invalid rows raise ConfigError.
    """

    def __init__(self, inbox: TensorInbox, index: int, layout: FlatLayout, slot: WorkerSlot, *, in_slot: bool) -> None:
        self._inbox = inbox
        self._optimizer_index = index
        self._layout = layout
        self._worker_slot = slot
        self._arrives_in_shared_memory = in_slot
        if in_slot:
            self.flat_gradients = {vector: slot.gradient[vector] for vector in layout.dense_vector_sizes}
            for param_index, row_buffer in slot.sparse_indices.items():
                entry = layout.entries[param_index]
                values = slot.gradient[entry.vector_name][entry.offset :][: entry.numel]
                inbox.register_buffer(f"numbers/{index}/{param_index}", row_buffer[1:])
                inbox.register_buffer(f"values/{index}/{param_index}", values)
        else:
            self.flat_gradients = {
                v: torch.zeros(size, dtype=DTYPES_BY_NAME[v], device="cpu")
                for v, size in layout.dense_vector_sizes.items()
            }
        for vector, tensor in self.flat_gradients.items():
            inbox.register_destination(f"gradient/{index}/{vector}", tensor)

    def dense_gradient(self, param_index: int) -> torch.Tensor:
        entry = self._layout.entries[param_index]
        return self._layout.param_view(entry, self.flat_gradients[entry.vector_name])

    def get_gradient(self, param_index: int, row_counts: dict[int, int]) -> torch.Tensor:
        entry = self._layout.entries[param_index]
        if not entry.sparse_row_length:
            return self.dense_gradient(param_index)
        return sparse_gradients.to_sparse_tensor(
            sparse_gradients.decode_gradient(*self.read_sparse_rows(param_index, row_counts)), entry.shape
        )

    def read_sparse_rows(self, param_index: int, row_counts: dict[int, int]) -> tuple[torch.Tensor, torch.Tensor, bool]:
        """Returns the row indices and values of a sparse gradient, and whether the indices are unique."""
        entry = self._layout.entries[param_index]
        index = self._optimizer_index
        if param_index not in row_counts:
            raise ConfigError(f"received rows of {entry.name} without their count")
        count = abs(row_counts[param_index])
        unique = row_counts[param_index] >= 0
        if self._arrives_in_shared_memory:
            row_indices = self.write_row_count(param_index, row_counts[param_index])[1 : count + 1]
            values = self._worker_slot.gradient[entry.vector_name][entry.offset :][
                : count * entry.sparse_row_length
            ].view(-1, entry.sparse_row_length)
            values = values[: sparse_gradients.count_value_rows(row_indices)]
        else:
            row_indices = self._inbox.take(f"numbers/{index}/{param_index}", torch.int64)
            values = self._inbox.take(
                f"values/{index}/{param_index}", DTYPES_BY_NAME[entry.dtype], (-1, entry.sparse_row_length)
            )
        if len(row_indices) != count or sparse_gradients.count_value_rows(row_indices) != len(values):
            raise ConfigError(
                f"received {len(row_indices)} row numbers and {len(values)} rows of values; expected {count}"
            )
        if (
            invalid_row := sparse_gradients.find_invalid_index(row_indices, entry.num_sparse_rows, is_coalesced=unique)
        ) is not None:
            raise ConfigError(
                f"received row {invalid_row} of {entry.name}, which has rows 0 to {entry.num_sparse_rows - 1}"
            )
        return row_indices, values, unique

    def write_row_count(self, param_index: int, signed_count: int) -> torch.Tensor:
        """Writes a sparse gradient's row count to shared memory. Returns that buffer: the count, then the row
        indices."""
        row_buffer = self._worker_slot.sparse_indices[param_index]
        if abs(signed_count) >= len(row_buffer):
            raise ConfigError(f"received {abs(signed_count)} rows of a table with {len(row_buffer) - 1}")
        row_buffer[0] = signed_count
        return row_buffer
