"""Sends a remote worker's calls to its proxy, and handles the proxy's requests while waiting for the reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import msgspec
import torch

from paceline.config import Job
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.params.packing import TensorsByKey, unpack
from paceline.core.process.worker_signals import interrupt_script
from paceline.core.steps.call_site import describe_blocking_call
from paceline.core.steps.termination import FinalWeightsWriter
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.hosts.allreduce.mirror import CallPendingError
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.worker_link import ProxyChannel, ProxyRequest
from paceline.hosts.remote.host_aggregation import HostAggregator
from paceline.hosts.remote.regrouping import AllReduceGroups
from paceline.hosts.remote.remote_embedding_calls import RemoteEmbeddingCalls
from paceline.hosts.remote.remote_epochs import RemoteLoopState
from paceline.hosts.remote.remote_final_weights import send_final_weights
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.hosts.remote.standby_checkpoint import StandbyCheckpointer
from paceline.network.link import PeerMessage
from paceline.network.tensor_inbox import CoalescingSender, send_packed
from paceline.protocol import messages
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.rpc_methods import Notifications, RpcCall, RpcMethods, make_rpc_stub

_MAX_QUEUED_NOTIFICATIONS = 1000
_CANNOT_CONNECT_TEXT = "could not connect with each other; for now, gradients pass through the coordinator's machine"


class RpcClient:
    """The RPC client of a remote worker.

    Methods of ``proxy`` block until the worker's proxy process answers. Methods of ``notification_stub`` queue a
    report, which is sent with the next call.
    """

    job: Job
    loop_state: RemoteLoopState  # the coordinator's latest decisions about the script's loops over data loaders
    is_multi_host: bool  # True if the run's gradients are sent between hosts
    _is_late_joiner: bool

    def __init__(self, channel: ProxyChannel, rank: int, topology: Topology) -> None:
        self.rank = rank
        self.channel = channel
        self._inbox = channel.inbox
        self.coalescer = CoalescingSender(channel.link)  # small tensors, to be sent together with the next call
        self._is_resumed_without_loader = False
        self.status = remote_messages.RemoteStatus()
        self.proxy: RpcMethods = make_rpc_stub(self._call_proxy)
        self._queued_notifications: list[RpcCall] = []
        self.notification_stub: Notifications = make_rpc_stub(
            lambda notification: self._queued_notifications.append(notification)
        )
        self._groups = AllReduceGroups(HostAggregator(rank, topology, channel, self.proxy), self.proxy)
        self._new_group_by_optimizer = dict[int, list[int]]()
        self.embedding_calls = RemoteEmbeddingCalls(self.proxy)
        self._num_unreported_local_steps = 0  # number of local steps of the first optimizer that were not reported yet
        # the coordinator's optimizer steps, to be repeated on this host once the pending call returns
        self._deferred_mirror_steps: list[mirror_messages.ApplyMirrorStep] = []
        # Sends the initial values of new tensors if the proxy asks.
        self._initial_values_sender: Callable[[], Any] = lambda: None
        # describes the file for the trained weights; None without ``--save-weights``
        self._final_weights_writer: FinalWeightsWriter | None = None
        self.dist_optimizers: list[RemoteOptimizer] = []
        self._model_buffers: list[Sequence[tuple[str, torch.Tensor]]] = []
        self.script_state = ScriptState()
        # saves the last step if the coordinator is lost; None except on the backup machine
        self.standby_checkpointer: StandbyCheckpointer | None = None
        # True while a restarted script repeats batches, whose gradients must not be sent.
        self.withholds_gradients = False
        self._is_awaiting_step_response = False  # True while the script waits for the answer to an optimizer step

    @property
    def is_notification_queue_full(self) -> bool:
        """True if the queued reports must be sent now, before they become too large for one message."""
        return len(self._queued_notifications) > _MAX_QUEUED_NOTIFICATIONS

    @property
    def _has_unreported_local_steps(self) -> bool:
        return any(each.is_call_to(Notifications.report_local_step) for each in self._queued_notifications)

    def _call_proxy(self, call: RpcCall) -> Any:
        """Sends a call and returns the proxy's answer. Raises the exception that the call has raised in the proxy. Ends
        the process if the run is being stopped, or the coordinator is lost."""
        with self.channel.track_blocking_call():
            if not call.is_call_to(
                RpcMethods.step_optimizer, RpcMethods.grad_norm
            ):  # these two calls have already waited for the GPU, when they sent the gradients
                for dist_optimizer in self.dist_optimizers:
                    dist_optimizer.wait_for_device()
            self._send_request(call)
            self._is_awaiting_step_response = call.is_call_to(RpcMethods.step_optimizer)
            response = self.channel.wait_for_response(self._answer_proxy_request)
            self._is_awaiting_step_response = False
            while self._deferred_mirror_steps:
                commit = self._deferred_mirror_steps.pop(0)
                self._apply_mirror_step(commit.dist_optimizer, commit.command, commit.checkpoint_metadata)
            self._apply_status(response.status)
        if response.failure is not None:
            _raise_failure(response.failure)
        try:
            return msgspec.convert(response.value, call.return_type)
        except msgspec.ValidationError as error:
            raise HostError(f"the coordinator gave {type(call).__name__} an invalid answer: {error}") from None

    def unblock_pending_step(self, step: int) -> None:
        """Unblocks a script that is stuck in ``optimizer.step()`` after the coordinator was lost, by faking the reply.

        ``step``: the number of the run's last step. Any thread may call this.
        """
        if self._is_awaiting_step_response:
            self._is_awaiting_step_response = False
            old_status = self.status
            status = remote_messages.RemoteStatus(
                step=step,
                shardings=old_status.shardings,
                num_workers=old_status.num_workers,
                is_main=old_status.is_main,
            )
            self._inbox.enqueue_event(PeerMessage(self.channel.link, remote_messages.RpcResponse(status, True), None))

    def _answer_proxy_request(self, request: ProxyRequest) -> None:
        """Handles a request of the proxy that arrives while this worker waits for an answer."""
        if isinstance(request, mirror_messages.ApplyMirrorStep):
            try:
                self._apply_mirror_step(request.dist_optimizer, request.command, request.checkpoint_metadata)
            except CallPendingError:
                self._deferred_mirror_steps.append(request)
            return
        try:
            response = remote_messages.WorkerResponse(self._execute_proxy_request(request))
        except PacelineError as error:
            response = remote_messages.WorkerResponse(failure=messages.ProcessFailed.from_error(error))
        except Exception as error:  # noqa: BLE001  of the script's own code. The proxy would wait for ever
            text = f"worker {self.rank} could not save or restore its script's state: {type(error).__name__}: {error}"
            response = remote_messages.WorkerResponse(failure=messages.ProcessFailed.from_error(ConfigError(text)))
        self.channel.send(response)

    def _execute_proxy_request(self, request: ProxyRequest) -> Any:
        """Does what the proxy requests, such as sending tensors. Returns the value for the reply."""
        match request:
            case mirror_messages.SendAverage() | mirror_messages.SendLocalGradient():
                return self._groups[request.dist_optimizer].handle_gradient_request(
                    request, self._get_optimizer(request.dist_optimizer)
                )
            case remote_messages.GetInitialParameters():
                return self._initial_values_sender()
            case remote_messages.GetFinalWeights() if self._final_weights_writer is not None:
                return send_final_weights(
                    self._final_weights_writer.named_tensors_to_save, self.dist_optimizers, self.channel
                )
            case remote_messages.GetCallSite():
                return describe_blocking_call()
            case remote_messages.GetScriptState():
                tensors: TensorsByKey = {}
                document = self.script_state.pack_state(self.dist_optimizers, tensors, with_rng=request.include_rng)
                with self.channel.exit_on_disconnect():
                    return send_packed(self.channel.link, "kept", document, tensors)
            case remote_messages.SnapshotEmbeddings() if self.script_state.snapshot_embeddings is not None:
                return self.script_state.snapshot_embeddings(request.checkpoint, request.recent_steps)
            case remote_messages.ContinuePeriods():
                periods = unpack(*self._inbox.take_packed("periods", request.state))
                self.script_state.continue_periods(periods, self.dist_optimizers)
            case remote_messages.SnapshotSchedulers():
                self.script_state.snapshot_schedulers(self.dist_optimizers)
            case remote_messages.SeekSchedulers():
                self.script_state.seek_schedulers(request.counts, has_old_rate=request.has_old_rate)
            case remote_messages.SetScriptState():
                self.script_state.load_state(
                    *self._inbox.take_packed("keep", request.state), self.dist_optimizers, with_rng=request.include_rng
                )
                # The restored checkpoint may have changed buffers, such as those of BatchNorm.
                self._send_model_buffers()
        return None

    def _send_request(self, call: RpcCall) -> None:
        notifications, self._queued_notifications = self._queued_notifications, []
        if call.is_call_to(RpcMethods.all_gather, RpcMethods.save_history, RpcMethods.agree_to_stop):
            # Keep reports of local steps queued: sending them would also send a model-sized update with each call.
            appends = [each for each in notifications if each.is_call_to(Notifications.append_history)]
            self._queued_notifications = [e for e in notifications if not e.is_call_to(Notifications.append_history)]
            notifications = appends
        else:
            self._num_unreported_local_steps = 0
        if call.is_call_to(RpcMethods.end_loop, RpcMethods.claim_batch, RpcMethods.store_batch_gradient) or any(
            notification.is_call_to(Notifications.on_loop_break) for notification in notifications
        ):
            self._send_model_buffers()
        for dist_optimizer in self.dist_optimizers:
            if dist_optimizer.inner_optimizer is not None:
                dist_optimizer.push_local_update(notifications)
        with self.channel.exit_on_disconnect():
            self.channel.link.send(remote_messages.RpcRequest(notifications, call, self.coalescer.take_items()))

    def _send_model_buffers(self, first_model: int = 0) -> None:
        """Sends the buffers (such as BatchNorm statistics) of the wrapped models to the proxy, starting at model index
        ``first_model``."""
        for index in range(first_model, len(self._model_buffers)):
            for position, (_, tensor) in enumerate(self._model_buffers[index]):
                self.channel.send_tensor(f"buffers/{index}/{position}", tensor)

    def _apply_status(self, status: remote_messages.RemoteStatus) -> None:
        """Copies the parameters and buffers sent with ``status``. Applies the coordinator's optimizer steps."""
        if status.has_joined and not self.status.has_joined:
            if status.loader_epochs or not self._is_resumed_without_loader:  # as in ``Membership.join``
                for dist_optimizer in self.dist_optimizers:
                    dist_optimizer.clear_gradients()
            self._enable_overlap(self.dist_optimizers)
        has_ended = status.finished and not self.status.finished
        must_discard = status.num_param_edit_discards != self.status.num_param_edit_discards
        self.status = status
        self._new_group_by_optimizer |= status.new_group_by_optimizer
        self.loop_state.update_from_status(status)
        self.embedding_calls.merge_recent_steps(status.recent_steps)
        for dist_optimizer, steps in zip(self.dist_optimizers, status.num_local_steps_by_optimizer, strict=False):
            if dist_optimizer.inner_optimizer is not None and not (steps or self._has_unreported_local_steps):
                dist_optimizer.inner_optimizer.reset_for_next_sync_period()
        for index, awaited in status.server_wait_by_optimizer.items():
            self._get_optimizer(index).pull_from_servers(awaited)
        for index, sparse_params in status.changed_tables_by_optimizer.items():
            self._get_optimizer(index).apply_received_parameters(
                sparse_params, is_compressed=index in status.optimizers_sent_compressed
            )
        if status.has_averaged_buffers:
            for index, tensors in enumerate(self._model_buffers):
                self._copy_from_inbox([tensor.data for _, tensor in tensors], f"averaged/{index}")
        for index, command in status.mirror_step_by_optimizer.items():
            self._apply_mirror_step(index, command)
        for index, announcement in status.sent_version_by_optimizer.items():
            self._groups[index].pull_params_and_begin_step(self._get_optimizer(index), announcement)
        for index in status.optimizers_leaving_allreduce:
            self._groups[index].leave_allreduce(self._get_optimizer(index))
        for dist_optimizer in self.dist_optimizers if must_discard else ():
            if not dist_optimizer.num_unsent_local_steps:  # else the worker has just got its own weights back
                dist_optimizer.pull()
        if has_ended and self._final_weights_writer is not None:
            self._final_weights_writer.snapshot_buffers()

    def _apply_mirror_step(
        self,
        index: int,
        command: mirror_messages.ApplyStep,
        checkpoint_metadata: mirror_messages.CheckpointMetadata | None = None,
    ) -> None:
        """Applies the coordinator's step to this host's copy of the parameters, too. Raises CallPendingError."""
        dist_optimizer = self._get_optimizer(index)
        if not self._groups[index].apply_mirror_step(dist_optimizer, command):
            return
        if self.standby_checkpointer is not None and checkpoint_metadata is not None:
            self.standby_checkpointer.record_step_metadata(checkpoint_metadata)
        # After an all-reduce between hosts, the proxy needs no acknowledgement of the step.
        if dist_optimizer.is_in_allreduce:
            if sent_bytes := self._groups[index].take_sent_bytes():
                self.notification_stub.report_sent_bytes(index, sent_bytes)
        # only the worker that receives other hosts' gradients acknowledges the step
        elif dist_optimizer.host_mirror is None or dist_optimizer.host_mirror.is_local_root:
            self.channel.send(mirror_messages.StepApplied(index, command.step))

    def _get_optimizer(self, index: int) -> RemoteOptimizer:
        if not 0 <= index < len(self.dist_optimizers):
            raise HostError(
                f"the coordinator referred to optimizer {index}; this worker has {len(self.dist_optimizers)}"
            )
        return self.dist_optimizers[index]

    def _copy_from_inbox(self, tensors: Sequence[torch.Tensor], name: str) -> None:
        with torch.no_grad():
            for position, tensor in enumerate(tensors):
                tensor.copy_(self._inbox.take(f"{name}/{position}", tensor.dtype, tensor.shape))

    def _join_new_group_if_asked(self, dist_optimizer: RemoteOptimizer) -> None:
        if members := self._new_group_by_optimizer.pop(dist_optimizer.index, None):
            self._groups.join(dist_optimizer, members)
            if dist_optimizer.bucket_hooks is None:
                dist_optimizer.enable_overlap(lambda: self.withholds_gradients)
            if self.rank == members[0] and not dist_optimizer.index:
                how = "all-reduce their gradients again" if dist_optimizer.is_in_allreduce else _CANNOT_CONNECT_TEXT
                self.notification_stub.show_notice(f"the machines of {len(members)} workers {how}", "note")

    def _enable_overlap(self, dist_optimizers: Sequence[RemoteOptimizer]) -> None:
        if self.is_multi_host and not self._is_late_joiner and self.job.pace.averages_gradients:
            for dist_optimizer in dist_optimizers:
                dist_optimizer.enable_overlap(lambda: self.withholds_gradients)


def _raise_failure(failure: messages.ProcessFailed) -> NoReturn:
    if failure.error_class == "Interrupted":
        interrupt_script(-failure.exit_code)
    raise SystemExit(0) if failure.error_class == "SystemExit" else failure.as_error()
