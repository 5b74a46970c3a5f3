"""Sends a remote worker's calls to its proxy, and handles the proxy's requests while it waits for the answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import torch

from paceline.config import Job
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.params.packing import Tensors
from paceline.core.steps.call_site import waits_in
from paceline.core.steps.termination import FinalFile
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.hosts.allreduce.mirror import Undecided
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.worker_link import Asked, ProxyChannel
from paceline.hosts.remote.host_aggregation import RemoteHost
from paceline.hosts.remote.remote_embedding_calls import RemoteRowCalls
from paceline.hosts.remote.remote_epochs import LastDecided
from paceline.hosts.remote.remote_final_weights import show_weights
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.hosts.remote.standby_checkpoint import StandbyCheckpointer
from paceline.network.link import Received
from paceline.network.tensor_inbox import CoalescingSender, send_packed
from paceline.protocol import messages
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.rpc_methods import Call, Calls, Notes, calling

_MAX_NOTES = 1000


class RpcClient:
    """The RPC client of a remote worker.

    Methods of ``proxy`` block until the worker's proxy process answers. Methods of ``notes`` queue a report, which is
    sent with the next call.
    """

    job: Job
    decided: LastDecided  # the coordinator's latest decisions about the script's loops over data loaders
    is_from_afar: bool  # True if the run's gradients are sent between hosts
    _is_joiner: bool

    def __init__(self, line: ProxyChannel, rank: int, around: Topology) -> None:
        self.rank, self.line, self._inbox = rank, line, line.inbox
        self.letters = CoalescingSender(line.link)  # small tensors, to be sent together with the next call
        self.status = remote_messages.Status()
        self.proxy: Calls = calling(self._ask)
        self._notes: list[Call] = []
        self.notes: Notes = calling(lambda note: self._notes.append(note))
        self._host = RemoteHost(rank, around, line, self.proxy)
        self.rows = RemoteRowCalls(self.proxy)
        self._local_steps = 0  # number of local steps of the first optimizer that were not reported yet
        # the coordinator's optimizer steps, to be repeated on this host once the pending call returns
        self._undecided: list[mirror_messages.CommitStep] = []
        self._fill: Callable[[], Any] = lambda: None  # sends the initial values of new tensors if the proxy asks
        # describes the file for the trained weights; None without ``--save-weights``
        self._final_file: FinalFile | None = None
        self.dist_optimizers: list[RemoteOptimizer] = []
        self._buffers: list[Sequence[tuple[str, torch.Tensor]]] = []
        self.keeper = ScriptState()
        # saves the last step if the coordinator is lost; None except on the backup machine
        self.last_step: StandbyCheckpointer | None = None
        # True while a restarted script repeats batches, whose gradients must not be sent.
        self.withholds_gradients = False
        self._is_in_step = False  # True while the script waits for the answer to an optimizer step

    @property
    def has_many_notes(self) -> bool:
        """True if so many reports are queued that they must be sent now, or one message could become too large."""
        return len(self._notes) > _MAX_NOTES

    def _ask(self, call: Call) -> Any:
        """Sends a call and returns the proxy's answer. Raises the exception that the call has raised in the proxy. Ends
        the process if the run is being stopped, or the coordinator is lost."""
        with self.line.asking():
            if not call.is_to(
                Calls.step_optimizer, Calls.norm
            ):  # these two calls have already waited for the GPU, when they sent the gradients
                for dist_optimizer in self.dist_optimizers:
                    dist_optimizer.wait_for_device()
            self._send(call)
            self._is_in_step = call.is_to(Calls.step_optimizer)
            answer = self.line.answer(self._heed)
            self._is_in_step = False
            while self._undecided:
                close = self._undecided.pop(0)
                self._follow(close.dist_optimizer, close.follow, close.position)
            self._take_status(answer.status)
        if answer.failure is not None:
            raise _raised(answer.failure)
        try:
            return msgspec.convert(answer.value, call.returns)
        except msgspec.ValidationError as error:
            raise HostError(f"the coordinator gave {type(call).__name__} an invalid answer: {error}") from None

    def end_step(self, step: int) -> None:
        """Unblocks a script that waits in ``optimizer.step()`` for a lost coordinator, by making up the answer.

        ``step``: the number of the run's last step. Any thread may call this.
        """
        if self._is_in_step:
            self._is_in_step, was = False, self.status
            status = remote_messages.Status(step=step, shardings=was.shardings, workers=was.workers, first=was.first)
            self._inbox.put(Received(self.line.link, remote_messages.RpcResponse(status, True), None))

    def _heed(self, asked: Asked) -> None:
        """Handles a request of the proxy that arrives while this worker waits for an answer."""
        if isinstance(asked, mirror_messages.CommitStep):
            try:
                self._follow(asked.dist_optimizer, asked.follow, asked.position)
            except Undecided:
                self._undecided.append(asked)
            return
        try:
            shown = remote_messages.WorkerResponse(self._show(asked))
        except PacelineError as error:
            shown = remote_messages.WorkerResponse(failure=messages.Failed.of(error))
        except Exception as error:  # noqa: BLE001  of the script's own code. The proxy would wait for ever
            what = f"worker {self.rank} could not save or restore its script's state: {type(error).__name__}: {error}"
            shown = remote_messages.WorkerResponse(failure=messages.Failed.of(ConfigError(what)))
        self.line.send(shown)

    def _show(self, asked: Asked) -> Any:
        """Does what the proxy requests, such as sending tensors. Returns the value for the reply."""
        match asked:
            case mirror_messages.SendAverage() | mirror_messages.SendOwn():
                return self._host.handle_gradient_request(asked, self._exchange(asked.dist_optimizer))
            case remote_messages.GetInitialParameters():
                return self._fill()
            case remote_messages.Final() if self._final_file is not None:
                return show_weights(self._final_file.named, self.dist_optimizers, self.line)
            case remote_messages.GetCallSite():
                return waits_in()
            case remote_messages.GetScriptState():
                tensors: Tensors = {}
                document = self.keeper.state(self.dist_optimizers, tensors, random=asked.random)
                with self.line.kept():
                    return send_packed(self.line.link, "kept", document, tensors)
            case remote_messages.KeepServedRows() if self.keeper.rows is not None:
                return self.keeper.rows(asked.checkpoint, asked.recent)
            case remote_messages.SetScriptState():
                self.keeper.load(
                    *self._inbox.take_packed("keep", asked.kept), self.dist_optimizers, random=asked.random
                )
                self._put_buffers()  # the restored checkpoint may have changed buffers, such as those of BatchNorm
        return None

    def _send(self, call: Call) -> None:
        notes, self._notes, self._local_steps = self._notes, [], 0
        if call.is_to(Calls.end_loop, Calls.claim_batch, Calls.store_batch) or any(
            note.is_to(Notes.on_loop_break) for note in notes
        ):
            self._put_buffers()
        for dist_optimizer in self.dist_optimizers:
            if dist_optimizer.inner is not None:
                dist_optimizer.bring_local(notes)
        with self.line.kept():
            self.line.link.send(remote_messages.RpcRequest(notes, call, self.letters.take()))

    def _put_buffers(self, first: int = 0) -> None:
        """Sends the proxy the buffers (such as BatchNorm statistics) of all wrapped models from index ``first`` on."""
        for index in range(first, len(self._buffers)):
            for place, (_, tensor) in enumerate(self._buffers[index]):
                self.line.put(f"buffers/{index}/{place}", tensor)

    def _take_status(self, status: remote_messages.Status) -> None:
        """Copies the parameters and buffers sent with ``status``. Applies the coordinator's optimizer steps."""
        if status.joined and not self.status.joined:
            for dist_optimizer in self.dist_optimizers:
                dist_optimizer.forget_gradients()
            self._send_early(self.dist_optimizers)
        has_ended = status.over and not self.status.over
        must_discard = status.discards != self.status.discards
        self.status = status
        self.decided.follow_status(status)
        self.rows.note_steps(status.recent)
        for dist_optimizer, steps in zip(self.dist_optimizers, status.periods, strict=False):
            if dist_optimizer.inner is not None and not steps:
                dist_optimizer.inner.begin_period()
        for index, awaited in status.awaits.items():
            self._exchange(index).take_from_servers(awaited)
        for index, tables in status.fresh.items():
            self._exchange(index).take_newest(tables, coded=index in status.coded)
        if status.buffers:
            for index, tensors in enumerate(self._buffers):
                self._take([tensor for _, tensor in tensors], f"averaged/{index}")
        for index, told in status.follow.items():
            self._follow(index, told)
        for index, values in status.brought.items():
            self._host.bring(self._exchange(index), values)
        for index in status.apart:
            self._host.leave(self._exchange(index))
        for dist_optimizer in self.dist_optimizers if must_discard else ():
            dist_optimizer.pull()
        if has_ended and self._final_file is not None:
            self._final_file.keep_buffers()

    def _follow(
        self, index: int, told: mirror_messages.ApplyStep, position: mirror_messages.Position | None = None
    ) -> None:
        """Applies the coordinator's step to this host's copy of the parameters, too. Raises Undecided."""
        one = self._exchange(index)
        if not self._host.follow(one, told):
            return
        if self.last_step is not None and position is not None:
            self.last_step.note_step(position)
        if one.is_in_server_group:  # after an all-reduce between hosts, the proxy needs no acknowledgement of the step
            if sent_bytes := self._host.count_bytes():
                self.notes.has_sent(index, sent_bytes)
        # only the worker that receives other hosts' gradients acknowledges the step
        elif one.host is None or one.host.is_lead:
            self.line.send(mirror_messages.StepApplied(index, told.number))

    def _exchange(self, index: int) -> RemoteOptimizer:
        if not 0 <= index < len(self.dist_optimizers):
            raise HostError(f"the coordinator named exchange {index}; this worker has {len(self.dist_optimizers)}")
        return self.dist_optimizers[index]

    def _take(self, tensors: Sequence[torch.Tensor], name: str) -> None:
        with torch.no_grad():
            for place, tensor in enumerate(tensors):
                tensor.copy_(self._inbox.take(f"{name}/{place}", tensor.dtype, tensor.shape))

    def _send_early(self, dist_optimizers: Sequence[RemoteOptimizer]) -> None:
        if self.is_from_afar and not self._is_joiner and self.job.pace.averages_gradients:
            for dist_optimizer in dist_optimizers:
                dist_optimizer.send_early(lambda: self.withholds_gradients)


def _raised(failure: messages.Failed) -> BaseException:
    return {"Interrupted": KeyboardInterrupt(), "SystemExit": SystemExit(0)}.get(failure.kind) or failure.as_error()
