"""Sends a remote worker the new parameters of its optimizer. ``remote_gradients_proxy.py`` receives the gradients.

remote_parameters.py <-- link <-- remote_parameters_proxy.py: new parameters; mirror_proxy.py: other workers' gradients
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import msgspec
import torch
from torch import optim

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.params import optimizers, unsharded_step
from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.core.process.process_context import ProcessContext
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import ConfigError
from paceline.hosts.allreduce.mirror_proxy import MirrorForwarder
from paceline.hosts.links.rebuild_optimizer import (
    add_embedding_placeholder,
    non_embedding_parameters,
    rebuild_optimizer,
    set_optimizer_state,
)
from paceline.hosts.links.worker_link_proxy import WorkerConnection
from paceline.hosts.proxy.changed_rows import ChangedRowTracker
from paceline.hosts.proxy.host_aggregation_proxy import opt_out_of_aggregation
from paceline.hosts.proxy.remote_gradients_proxy import ProxyGradientReceiver
from paceline.hosts.proxy.standby_checkpoint_proxy import StandbyMetadataBuilder
from paceline.hosts.servers.server_sharding import send_parameter_span
from paceline.network.link import LinkEndedError
from paceline.network.tensor_inbox import send_nested_dict, send_tensor
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.rpc_methods import OptimizerDescription, RpcCall, RpcMethods
from paceline.protocol.sync_steps import EXITED

# After these calls the script may read its parameters, so the answers include the latest values.
_PARAMETER_SYNC_CALLS = (
    RpcMethods.wait_for_more_batches,
    RpcMethods.end_loop,
    RpcMethods.begin_loop,
    RpcMethods.join_run_unless_replaying,
    RpcMethods.join_after_replay,
    RpcMethods.average_local_steps,
    RpcMethods.stop_between_iterations,
    RpcMethods.barrier,
    RpcMethods.broadcast,
    RpcMethods.wrap_loader,
)


def wrap_remote_optimizer(
    runtime: LocalRuntime, description: OptimizerDescription, channel: WorkerConnection
) -> tuple[ProxyOptimizer, tuple[int, int] | None]:
    """Rebuilds and wraps a remote worker's optimizer in its proxy. A collective. Raises ConfigError.

    Returns the wrapper, and the (process ID, file descriptor) of the coordinator's memory if the worker maps it.
    """
    collectives = runtime.components.collectives
    shares_memory = description.param_placement == mirror_messages.COORDINATOR_MEMORY
    index = (
        len(runtime.dist_optimizers)
        if description.replaced_optimizer_index is None
        else description.replaced_optimizer_index
    )
    if index > len(runtime.dist_optimizers):
        raise ConfigError(f"worker {runtime.rank} wants to replace optimizer {index}, which does not exist")
    optimizer, names, sparse_param_ids = rebuild_optimizer(description)
    if not description.parameters:  # the worker's optimizer trains only embeddings that are stored on servers
        add_embedding_placeholder(optimizer)
    validate_averaging_ranks(description, runtime.rank, runtime.context.job.workers)
    collectives.should_keep_memory_fd_open = shares_memory or description.may_map_memory
    fetch = partial(fetch_initial_values, channel, non_embedding_parameters(optimizer), optimizer)
    dist_optimizer = runtime.register_optimizer(
        optimizer,
        names,
        sparse_param_ids,
        use_shared_memory=True,
        replaces=description.replaced_optimizer_index,
        fingerprint=description.fingerprint,
        fetch=fetch,
    )
    collectives.should_keep_memory_fd_open = False
    if msgspec.msgpack.encode(dist_optimizer.spec) != description.spec:
        raise ConfigError(
            f"{type(optimizer).__name__} has other state on worker {runtime.rank} than on the coordinator's machine",
            why="the machines have different versions of torch, or of the module with the optimizer",
            fix="install the same versions on all machines; paceline doctor shows them",
        )
    channel.worker_uses_shared_memory = channel.worker_uses_shared_memory or shares_memory
    proxy_optimizer = ProxyOptimizer(dist_optimizer, index, description, runtime.context, channel)
    # With ``--batches-per-step``, the standby need not save the last step: after a failover, the repeated steps give
    # the same result.
    if description.is_on_standby_host and not dist_optimizer.spec.batches_per_step:
        proxy_optimizer.standby_metadata_builder = StandbyMetadataBuilder(runtime, index)
    if shares_memory or description.may_map_memory:
        proxy_optimizer.memory_handle = os.getpid(), collectives.open_memory_fd
    return proxy_optimizer, proxy_optimizer.memory_handle if shares_memory else None


class ProxyOptimizer(ProxyGradientReceiver):
    """The proxy's side of a remote worker's optimizer ``index``: receives gradients, and sends new parameters."""

    def __init__(
        self,
        dist_optimizer: DistOptimizer,
        index: int,
        description: OptimizerDescription,
        context: ProcessContext,
        channel: WorkerConnection,
    ) -> None:
        super().__init__(dist_optimizer, index, description, context, channel)
        self._link = channel.link
        self._worker_param_step = -1  # the last step applied to the worker's parameters; -1 if it has none yet
        self._worker_num_checkpoint_loads = 0  # number of checkpoint loads applied to the worker's parameters
        self._worker_has_optimizer_state = False  # True if the worker has the latest optimizer state
        # True if the worker's parameters are inexact, since they were sent compressed.
        self.has_lossy_parameters = False
        self._changed_row_tracker = ChangedRowTracker(dist_optimizer.memory, dist_optimizer.spec)
        self._mirror_forwarder: MirrorForwarder | None = None
        # reports the data position with each step; None unless the worker is on the backup machine
        self.standby_metadata_builder: StandbyMetadataBuilder | None = None
        # (process ID, file descriptor) for a worker that may map the coordinator's memory.
        self.memory_handle: tuple[int, int] | None = None
        self.new_group: list[int] = []  # the members of an all-reduce that was agreed on after the last step
        # True if the set of workers that now take steps differs from the all-reduce group.
        self._have_workers_changed = False
        self._start_forwarding()

    @property
    def _is_local_root(self) -> bool:
        return self._context.rank == self._same_host_ranks[0]

    @property
    def _expected_ranks(self) -> Sequence[int]:
        """The workers whose gradients are applied to the copy of the parameters on this worker's host."""
        return self._allreduce_ranks or range(self._context.job.workers)

    def _start_forwarding(self) -> None:
        if self._param_placement not in (mirror_messages.PRIVATE_COPY, mirror_messages.COORDINATOR_MEMORY):
            is_alone = self._param_placement == mirror_messages.WORKER_MIRROR
            self._mirror_forwarder = MirrorForwarder(
                self.dist_optimizer,
                self.index,
                self._expected_ranks,
                [worker for worker in self._expected_ranks if worker not in self._same_host_ranks],
                self._allreduce_ranks or (() if is_alone else self._same_host_ranks),
                self._link if self._is_local_root and not self._allreduce_ranks else None,
                self._send_commit_step,
            )
        self._configure_pusher()

    def _configure_pusher(self) -> None:
        self._pusher.aggregating_pusher = self._aggregating_pusher
        self._pusher.applies_step_to_host_replica = self._mirror_forwarder is not None

    def stop(self) -> None:
        if self._mirror_forwarder is not None:
            self._mirror_forwarder.stop()

    # --- the copy of the parameters on the worker's host ---

    def leave_mirror_if_stale(self) -> None:
        """Stops this worker from using its host's shared copy of the parameters, if that copy is out of date.

        That happens if a script changes parameters outside the optimizer, or if only other workers load a checkpoint.
        To keep the copy, the coordinator would have to send all parameters after each step.
        """
        if (
            self._aggregating_pusher is None
            or self._mirror_forwarder is None
            or self._param_placement != mirror_messages.HOST_MIRROR
        ):
            return
        slots = self.dist_optimizer.memory.worker_slots
        step = self.dist_optimizer.step
        command = self._mirror_forwarder.get_step_command(step)
        are_edited = self.dist_optimizer.has_pulled_peer_param_edits or any(
            slot.has_manual_param_edits(step) for slot in slots
        )
        if are_edited or (self._worker_param_step == step - 1 and self._has_missed_checkpoint_load(command)):
            opt_out_of_aggregation(self.dist_optimizer.memory, self._context)

    def _has_missed_checkpoint_load(self, command: mirror_messages.ApplyStep | None) -> bool:
        """True if step ``command`` began from a checkpoint that other workers have loaded, but this worker has not."""
        return command is not None and command.num_checkpoints_loaded != self._worker_num_checkpoint_loads

    @property
    def is_group_intact(self) -> bool | None:
        """True while all workers that average gradients with this worker are alive. None if it is in no group."""
        if self._have_workers_changed:
            return False
        return None if self._aggregating_pusher is None else self._aggregating_pusher.is_group_intact

    def before_step(self, host_key: int) -> None:
        self.new_group = []
        self._membership.offer_to_join(self.dist_optimizer.step + 1, host_key)

    def after_step(self, *, has_training_ended: bool) -> None:
        """Dissolves the worker's all-reduce group if the run's workers have changed. If the worker is in no group, may
        agree on a new one."""
        step = self.dist_optimizer.step
        if not self._is_sync_pace or has_training_ended:
            return
        if self._aggregating_pusher is None and self._mirror_forwarder is None:
            self.new_group = self._membership.agree_on_group(step)
            return
        states = self._context.run_state.worker_state
        contributors = {*self._membership.contributors_of(step)}
        has_left = any(states[worker] == EXITED for worker in self._allreduce_ranks if worker not in contributors)
        if has_left or not contributors <= {*self._expected_ranks}:
            self._have_workers_changed = True
            opt_out_of_aggregation(self.dist_optimizer.memory, self._context)

    def exchange_group_values(self, own_values: dict[str, str]) -> dict[str, str] | None:
        return self._membership.exchange_values(own_values)

    def join_allreduce(self, placement: str, same_host_ranks: Sequence[int]) -> tuple[int, int] | None:
        """Switches the worker to its newly agreed all-reduce group, and waits for the other members. Returns
        ``memory_handle`` if the worker maps the coordinator's memory. Raises ConfigError, RunAbortedError."""
        members = self._membership.members
        maps_memory = placement == mirror_messages.COORDINATOR_MEMORY
        is_mirror = placement in (mirror_messages.HOST_MIRROR, mirror_messages.REDUCER_MIRROR)
        is_valid = self._context.rank in same_host_ranks and {*same_host_ranks} <= {*members}
        if not is_valid or self._aggregating_pusher or not (is_mirror or (maps_memory and self.memory_handle)):
            raise ConfigError(f"worker {self._context.rank} cannot join an all-reduce of workers {members}")
        self._channel.worker_uses_shared_memory |= maps_memory
        self._param_placement = placement
        self._compressor = None
        self._forget_worker_parameters()
        self._start_aggregation(same_host_ranks, members)
        self._start_forwarding()
        self._membership.wait_for_members(partial(opt_out_of_aggregation, self.dist_optimizer.memory, self._context))
        return self.memory_handle if maps_memory else None

    def _forget_worker_parameters(self) -> None:
        self._worker_param_step = -1
        self._worker_has_optimizer_state = False
        self.has_lossy_parameters = False
        self._changed_row_tracker = ChangedRowTracker(self.dist_optimizer.memory, self.dist_optimizer.spec)

    def leave_allreduce(self) -> None:
        """Called when the worker has left the all-reduce. From then on, it sends its own gradients to the
        coordinator."""
        self.stop()
        self._sent_bytes = self.sent_bytes
        opt_out_of_aggregation(self.dist_optimizer.memory, self._context)
        synchronizer = self.dist_optimizer.step_synchronizer
        assert synchronizer is not None
        synchronizer.remote_step_forwarder = None
        self._aggregating_pusher = None
        self._mirror_forwarder = None
        self._have_workers_changed = False
        if self._param_placement != mirror_messages.COORDINATOR_MEMORY:
            self._param_placement = mirror_messages.PRIVATE_COPY
            self._forget_worker_parameters()
            self._create_compressor()
        self._configure_pusher()

    def refresh_mirror(self) -> mirror_messages.ParametersSent | None:
        """Sends the latest parameters to the copy on the worker's host, unless that copy is up to date. Returns the
        version of the copy. Returns None if the host does not average gradients."""
        host_pusher = self._aggregating_pusher
        dist_optimizer = self.dist_optimizer
        if host_pusher is None:
            return None
        step = dist_optimizer.step
        num_loads = dist_optimizer.memory.num_checkpoint_loads[0]
        self._worker_num_checkpoint_loads = num_loads
        dist_optimizer.has_pulled_peer_param_edits = False
        if self._param_placement != mirror_messages.HOST_MIRROR:
            # The worker needs the optimizer's state only if the hosts average the next step's gradients. Hosts do this
            # only after a step that has used the gradients of all workers.
            is_up_to_date = self._worker_param_step == step and self._worker_has_optimizer_state
            is_sent = not step or is_up_to_date or host_pusher.have_all_contributed(step)
            self._worker_has_optimizer_state = is_sent
            if self._param_placement != mirror_messages.COORDINATOR_MEMORY:
                self._send_all_parameters(with_state=is_sent)
            self._worker_param_step = step
            return mirror_messages.ParametersSent(step, num_loads, is_sent)
        # The host's lowest rank creates the shared copy when it wraps its optimizer; other workers open it later.
        is_sent = (self._worker_param_step >= 0 or self._is_local_root) and host_pusher.claim_parameter_transfer(
            step, num_loads
        )
        if is_sent:
            self._send_all_parameters()
            self._channel.flush()
            host_pusher.mark_parameters_arrived(step, num_loads)
        self._worker_param_step = step
        self.allow_sending_next_step(step)
        return mirror_messages.ParametersSent(step, num_loads, is_sent)

    @property
    def sent_bytes(self) -> int:
        return self._sent_bytes + (0 if self._mirror_forwarder is None else self._mirror_forwarder.sent_bytes)

    # --- what the script has set or changed ---

    def set_hyperparameters(self, settings: bytes) -> None:
        if settings:
            self.dist_optimizer.load_hyperparameters(optimizers.decode_hyperparameters(settings))

    @contextmanager
    def expose_loaded_parameters(self) -> Iterator[None]:
        """Context manager: exposes the parameters that the worker has loaded, for broadcasting to the other workers."""
        parameters = self.dist_optimizer.parameters
        replica = self.dist_optimizer.replica
        loaded_values = [
            self._inbox.take(f"value/{param_index}", parameter.dtype, parameter.shape)
            for param_index, parameter in enumerate(parameters)
        ]
        # reset the tracking of changed rows, since the load may have changed any embedding row
        self._changed_row_tracker = ChangedRowTracker(self.dist_optimizer.memory, self.dist_optimizer.spec)
        if replica.has_shared_views:
            replica.remote_loaded_parameters = loaded_values
        else:
            with torch.no_grad():
                for parameter, value in zip(parameters, loaded_values, strict=True):
                    parameter.copy_(value)
        try:
            yield
        finally:
            replica.remote_loaded_parameters = None

    def apply_parameter_edits(self, mask: bytes, *, at_epoch_end: bool = False) -> None:
        """Applies the changes that the script itself has made to parameters, for example with ``clamp_``.

        ``mask``: 1 for each changed parameter. ``at_epoch_end``: the changes came at the end of an epoch, not with a
        step.
        """
        if not mask:
            return
        entries = self._layout.entries
        if len(mask) != len(entries) or any(
            is_edited and entry.sparse_row_length for is_edited, entry in zip(mask, entries, strict=True)
        ):
            raise ConfigError(f"received changes for {len(mask)} parameters; there are {len(entries)}")
        placeholder = torch.empty(0, device="cpu")
        values = [
            self._inbox.take(f"value/{param_index}", DTYPES_BY_NAME[entry.dtype], entry.shape)
            if is_edited
            else placeholder
            for param_index, (entry, is_edited) in enumerate(zip(entries, mask, strict=True))
        ]
        with self._context.lock:
            num_loads = self.dist_optimizer.memory.num_checkpoint_loads[0]
        # drops the changes: another worker has loaded a checkpoint that this worker does not have yet
        if num_loads != self._worker_num_checkpoint_loads:
            return
        self.dist_optimizer.store_remote_param_edits(mask, values, at_epoch_end=at_epoch_end)

    def load_received_state(self, description: Any) -> None:
        set_optimizer_state(
            self.dist_optimizer.optimizer,
            self._inbox.take_optimizer_state("state", description, self.dist_optimizer.parameters),
        )

    @property
    def param_group_scalars(self) -> list[dict[str, float]]:
        """The scalars that the last step has computed for the script's ``param_groups``, such as Prodigy's ``d``."""
        dist_optimizer = self.dist_optimizer
        param_indices = (
            unsharded_step.first_param_index_per_group(dist_optimizer.spec.state_items)
            if dist_optimizer.spec.needs_unsharded_step and dist_optimizer.step_synchronizer is not None
            else ()
        )
        states = [dist_optimizer.memory.state.param_state(param_index) for param_index in param_indices]
        return [{name: value for name, value in state.items() if isinstance(value, int | float)} for state in states]

    # --- sending parameters to the worker ---

    def should_send_parameters(self, call: RpcCall, *, has_waited: bool, has_epochs_to_replay: bool) -> bool:
        """True if the answer to this call must include new parameters.

        ``has_waited``: the worker has waited for the other workers at the end of its epoch.
        """
        is_newer = (
            self.dist_optimizer.synchronizer.version != self._worker_param_step
            or self.has_lossy_parameters
            or self.dist_optimizer.has_pulled_peer_param_edits
        )
        is_for_this = getattr(call, "dist_optimizer", None) == self.index
        if call.is_call_to(RpcMethods.step_optimizer):
            return is_for_this and (self._mirror_forwarder is None or is_newer)
        if call.is_call_to(RpcMethods.load_checkpoint, RpcMethods.leave_allreduce, RpcMethods.join_allreduce):
            return is_for_this
        if call.is_call_to(RpcMethods.wrap_optimizer):
            return self._worker_param_step < 0
        if has_epochs_to_replay:
            return False  # the worker gets the parameters when it joins, not once for each replayed epoch
        if call.is_call_to(RpcMethods.flush) and not getattr(call, "settings", None):
            return False  # this call only delivers queued reports, and the script may be between forward and backward
        if not self._is_sync_pace and (
            call.is_call_to(RpcMethods.flush)
            or (call.is_call_to(RpcMethods.wait_for_more_batches, RpcMethods.end_loop) and has_waited)
        ):
            return True  # without synchronous steps, the step number does not tell whether parameters differ
        if self.dist_optimizer.spec.num_async_shards and call.is_call_to(RpcMethods.barrier):
            return True  # other workers may have changed rows of embedding tables
        return is_newer and call.is_call_to(*_PARAMETER_SYNC_CALLS)

    def take_mirror_step_command(self) -> mirror_messages.ApplyStep | None:
        """Returns the last step, for the worker to apply to its host's copy of the parameters. Returns None if the host
        has no copy, or if the copy lacks an earlier step."""
        if self._mirror_forwarder is None or self._worker_param_step != self.dist_optimizer.step - 1:
            return None
        command = self._mirror_forwarder.get_step_command(self.dist_optimizer.step)
        if command is None or self._has_missed_checkpoint_load(command):
            return None
        self._worker_param_step = self.dist_optimizer.step
        return command

    def _send_commit_step(self, command: mirror_messages.ApplyStep) -> None:
        """Tells the worker to apply a step to its copy of the parameters, while the coordinator applies it too."""
        if self._worker_param_step == command.step - 1 and not self._has_missed_checkpoint_load(command):
            self._worker_param_step = command.step
            metadata = (
                None
                if self.standby_metadata_builder is None
                else self.standby_metadata_builder.build_for_step(command.step)
            )
            with suppress(LinkEndedError):  # ignored here: sending the next answer raises the same error
                self._link.send(mirror_messages.ApplyMirrorStep(self.index, command, metadata))

    def add_sent_bytes(self, size_bytes: int) -> None:
        self._sent_bytes += size_bytes

    def allow_sending_next_step(self, step: int) -> None:
        """Called by the link's thread when the worker has applied step ``step`` to its copy of the parameters."""
        if self._mirror_forwarder is not None:
            self._mirror_forwarder.allow_sending_next_step(step)

    def send_latest_parameters(self, call: RpcCall) -> list[int]:
        """Sends the latest parameters to the worker; for embedding tables, only the changed rows. Returns the indices
        of the tables with changed rows."""
        self._worker_num_checkpoint_loads = self.dist_optimizer.memory.num_checkpoint_loads[0]
        self.dist_optimizer.has_pulled_peer_param_edits = False
        vectors = self.dist_optimizer.latest_flat_parameters()
        has_parameters = self._worker_param_step >= 0
        is_step = call.is_call_to(RpcMethods.step_optimizer, RpcMethods.flush)
        self._worker_param_step = self.dist_optimizer.synchronizer.version
        if self._param_placement == mirror_messages.COORDINATOR_MEMORY:
            return []  # nothing to send: the worker maps the same memory
        if self._mirror_forwarder is not None:
            self._send_all_parameters()
            self._mirror_forwarder.allow_sending_next_step(self.dist_optimizer.step)
            return []
        compressor = self._compressor
        self.has_lossy_parameters = self._compressor is not None and has_parameters and is_step
        sent_vectors: Collection[str] = ()
        if compressor is not None and self.has_lossy_parameters:
            sent_vectors = compressor.compressed_vector_names
            for name, data in compressor.encode_parameter_deltas(vectors):
                self._send_tensor(name, data)
        elif compressor is not None:
            compressor.record_worker_params(vectors)
        spans: Sequence[tuple[str, int, int]] = [
            (vector, 0, size) for vector, size in self._layout.dense_vector_sizes.items()
        ]
        tables: dict[int, list[tuple[int, int]]] = {
            p: [] for p, entry in enumerate(self._layout.entries) if entry.sparse_row_length
        }
        # Send only these parameters: servers on other hosts send the rest.
        if self._local_servers_param_range is not None:
            spans = self._local_servers_param_range.dense_spans
            tables = {param_index: [] for param_index, _, _ in self._local_servers_param_range.sparse_row_ranges}
            for param_index, first, end in self._local_servers_param_range.sparse_row_ranges:
                tables[param_index].append((first, end))
        for vector, start, stop in spans:
            if vector not in sent_vectors:
                self._sent_bytes += send_parameter_span(self._link, self.index, vectors, vector, start, stop)
        return [
            param_index
            for param_index, row_ranges in tables.items()
            if self._send_changed_rows(param_index, vectors, row_ranges)
        ]

    def make_wait_for_servers_message(self, call: RpcCall) -> remote_messages.WaitForServers:
        """Returns the message that tells the worker which new parameters to wait for. After a step, servers on other
        hosts send new parameters to each worker whose gradient was used."""
        dist_optimizer = self.dist_optimizer
        if dist_optimizer.spec.num_async_shards:
            needs_exact_values = self.has_lossy_parameters and not call.is_call_to(
                RpcMethods.step_optimizer, RpcMethods.flush
            )
            return remote_messages.WaitForServers(
                dist_optimizer.synchronizer.last_pulled_log_entry_seq,
                True,
                dist_optimizer.memory.num_checkpoint_loads[0],
                needs_exact_values,
            )
        step = dist_optimizer.step
        is_sent = 0 <= self._worker_param_step < step and self._worker_slot.has_pushed_gradient(step)
        return remote_messages.WaitForServers(step, is_sent, dist_optimizer.memory.num_checkpoint_loads[0])

    def _send_all_parameters(self, *, with_state: bool = True) -> None:
        vectors = self.dist_optimizer.latest_flat_parameters()
        for vector in self._layout.vector_sizes:
            self._send_tensor(f"parameters/{self.index}/{vector}", vectors[vector])
        if with_state:
            self._send_tensor(f"state/{self.index}", self.dist_optimizer.memory.optimizer_state_byte_view())

    def _send_changed_rows(
        self, param_index: int, vectors: dict[str, torch.Tensor], row_ranges: Sequence[tuple[int, int]] = ()
    ) -> bool:
        """Sends the changed rows of an embedding table. ``row_ranges``: row ranges to search; empty for the whole
        table. Returns False if no row has changed."""
        entry = self._layout.entries[param_index]
        row_indices, values = self._changed_row_tracker.take_changed_rows(
            param_index, self._layout.param_view(entry, vectors[entry.vector_name]), row_ranges
        )
        self._send_tensor(f"numbers/{self.index}/{param_index}", row_indices)
        self._send_tensor(f"rows/{self.index}/{param_index}", values)
        return len(row_indices) > 0

    def send_optimizer_state(self) -> Any:
        """Sends the tensors of the optimizer's state. Returns the state without its tensors."""
        with self._context.lock:
            self.dist_optimizer.pusher.fetch_from_servers(parameters=False, state=True)
        state = {
            str(param_index): values
            for param_index, (_, values) in enumerate(self.dist_optimizer.named_optimizer_states())
            if values
        }
        return send_nested_dict(self._link, "shown", state)

    def _send_tensor(self, name: str, tensor: torch.Tensor) -> None:
        self._sent_bytes += send_tensor(self._link, name, tensor)


def validate_averaging_ranks(description: OptimizerDescription, rank: int, num_workers: int) -> None:
    for ranks in (description.same_host_ranks, description.allreduce_ranks):
        if ranks and not (rank in ranks and set(ranks) <= set(range(num_workers))):
            raise ConfigError(f"worker {rank} cannot average gradients with workers {list(ranks)} of {num_workers}")


def fetch_initial_values(
    channel: WorkerConnection, values: Sequence[torch.Tensor], optimizer: optim.Optimizer | None = None
) -> None:
    """Requests the worker's initial values, and copies them into the tensors ``values`` and ``optimizer``'s state."""
    description = channel.call_worker(remote_messages.GetInitialParameters()).value
    for param_index, value in enumerate(values):
        channel.inbox.take_into(f"value/{param_index}", value)
    if optimizer is not None:
        set_optimizer_state(
            optimizer, channel.inbox.take_optimizer_state("state", description, non_embedding_parameters(optimizer))
        )
