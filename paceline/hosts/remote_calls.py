"""Sends a remote worker's calls to its proxy, and handles the proxy's requests while it waits for the answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import torch

from paceline.config import Job
from paceline.engine.checkpoint.keeping import Keeper
from paceline.engine.steps.ending import FinalFile
from paceline.engine.steps.place import waits_in
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.hosts.allreduce.mirror import Undecided
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.last_step import LastStep
from paceline.hosts.links.worker_link import Asked, Line
from paceline.hosts.remote_final_weights import show_weights
from paceline.hosts.remote_host import RemoteHost
from paceline.hosts.remote_passes import LastDecided
from paceline.hosts.remote_row_calls import RemoteRowCalls
from paceline.hosts.remote_values import RemoteExchange
from paceline.network.link_ends import Received
from paceline.network.mail import Letters, send_packed
from paceline.params.packing import Tensors
from paceline.protocol import messages
from paceline.protocol.hosts import mirrors, remote_messages
from paceline.protocol.hosts.calls import Call, Calls, Notes, calling

_MOST_NOTES = 1000


class Caller:
    """The RPC client of a remote worker.

    Methods of ``proxy`` block until the worker's proxy process answers. Methods of ``notes`` queue a report, which is
    sent with the next call.
    """

    job: Job
    decided: LastDecided  # the coordinator's latest decisions about the script's loops over data loaders
    is_from_afar: bool  # True if the run's gradients are sent between hosts
    _is_newcomer: bool

    def __init__(self, line: Line, rank: int, around: Topology) -> None:
        self.rank, self.line, self._mail = rank, line, line.mail
        self.letters = Letters(line.link)  # small tensors, to be sent together with the next call
        self.status = remote_messages.Status()
        self.proxy: Calls = calling(self._ask)
        self._notes: list[Call] = []
        self.notes: Notes = calling(lambda note: self._notes.append(note))
        self._host = RemoteHost(rank, around, line, self.proxy)
        self.rows = RemoteRowCalls(self.proxy)
        self._local_steps = 0  # number of local steps of the first optimizer that were not reported yet
        # the coordinator's optimizer steps, to be repeated on this host once the pending call returns
        self._undecided: list[mirrors.Close] = []
        self._fill: Callable[[], Any] = lambda: None  # sends the initial values of new tensors if the proxy asks
        # describes the file for the trained weights; None without ``--leave``
        self._final_file: FinalFile | None = None
        self.exchanges: list[RemoteExchange] = []
        self._buffers: list[Sequence[tuple[str, torch.Tensor]]] = []
        self.keeper = Keeper()
        # saves the last step if the coordinator is lost; None except on the backup machine
        self.last_step: LastStep | None = None
        self.is_replaying = False  # True while a restarted script repeats batches, whose gradients must not be sent
        self._is_in_step = False  # True while the script waits for the answer to an optimizer step

    @property
    def has_many_notes(self) -> bool:
        """True if so many reports are queued that they must be sent now, or one message could become too large."""
        return len(self._notes) > _MOST_NOTES

    def _ask(self, call: Call) -> Any:
        """Sends a call and returns the proxy's answer. Raises the exception that the call has raised in the proxy. Ends
        the process if the run is being stopped, or the coordinator is lost."""
        with self.line.asking():
            if not call.is_to(
                Calls.step_optimizer, Calls.norm
            ):  # these two calls have already waited for the GPU, when they sent the gradients
                for exchange in self.exchanges:
                    exchange.wait_for_device()
            self._send(call)
            self._is_in_step = call.is_to(Calls.step_optimizer)
            answer = self.line.answer(self._heed)
            self._is_in_step = False
            while self._undecided:
                close = self._undecided.pop(0)
                self._follow(close.exchange, close.follow, close.position)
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
            status = remote_messages.Status(step=step, deals=was.deals, workers=was.workers, first=was.first)
            self._mail.put(Received(self.line.link, remote_messages.Answer(status, True), None))

    def _heed(self, asked: Asked) -> None:
        """Handles a request of the proxy that arrives while this worker waits for an answer."""
        if isinstance(asked, mirrors.Close):
            try:
                self._follow(asked.exchange, asked.follow, asked.position)
            except Undecided:
                self._undecided.append(asked)
            return
        try:
            shown = remote_messages.Shown(self._show(asked))
        except PacelineError as error:
            shown = remote_messages.Shown(failure=messages.Failed.of(error))
        except Exception as error:  # noqa: BLE001  of the script's own code. The proxy would wait for ever
            what = f"worker {self.rank} could not save or restore its script's state: {type(error).__name__}: {error}"
            shown = remote_messages.Shown(failure=messages.Failed.of(ConfigError(what)))
        self.line.send(shown)

    def _show(self, asked: Asked) -> Any:
        """Does what the proxy requests, such as sending tensors. Returns the value for the reply."""
        match asked:
            case mirrors.SendAverage() | mirrors.SendOwn():
                return self._host.heed(asked, self._exchange(asked.exchange))
            case remote_messages.Fill():
                return self._fill()
            case remote_messages.Final() if self._final_file is not None:
                return show_weights(self._final_file.named, self.exchanges, self.line)
            case remote_messages.Where():
                return waits_in()
            case remote_messages.Show():
                tensors: Tensors = {}
                document = self.keeper.state(self.exchanges, tensors, random=asked.random)
                with self.line.kept():
                    return send_packed(self.line.link, "kept", document, tensors)
            case remote_messages.KeepServedRows() if self.keeper.rows is not None:
                return self.keeper.rows(asked.checkpoint, asked.recent)
            case remote_messages.Keep():
                self.keeper.load(*self._mail.take_packed("keep", asked.kept), self.exchanges, random=asked.random)
                self._put_buffers()  # the restored checkpoint may have changed buffers, such as those of BatchNorm
        return None

    def _send(self, call: Call) -> None:
        notes, self._notes, self._local_steps = self._notes, [], 0
        if call.is_to(Calls.end_loop, Calls.claim_batch, Calls.store_batch) or any(
            note.is_to(Notes.left) for note in notes
        ):
            self._put_buffers()
        for exchange in self.exchanges:
            if exchange.inner is not None:
                exchange.bring_local(notes)
        with self.line.kept():
            self.line.link.send(remote_messages.Ask(notes, call, self.letters.take()))

    def _put_buffers(self, first: int = 0) -> None:
        """Sends the proxy the buffers (such as BatchNorm statistics) of all wrapped models from index ``first`` on."""
        for index in range(first, len(self._buffers)):
            for place, (_, tensor) in enumerate(self._buffers[index]):
                self.line.put(f"buffers/{index}/{place}", tensor)

    def _take_status(self, status: remote_messages.Status) -> None:
        """Copies the parameters and buffers sent with ``status``. Applies the coordinator's optimizer steps."""
        if status.joined and not self.status.joined:
            for exchange in self.exchanges:
                exchange.forget_gradients()
            self._send_early(self.exchanges)
        has_ended = status.over and not self.status.over
        must_discard = status.discards != self.status.discards
        self.status = status
        self.decided.follow_status(status)
        self.rows.note_steps(status.recent)
        for exchange, steps in zip(self.exchanges, status.periods, strict=False):
            if exchange.inner is not None and not steps:
                exchange.inner.begin_period()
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
        for exchange in self.exchanges if must_discard else ():
            exchange.pull()
        if has_ended and self._final_file is not None:
            self._final_file.keep_buffers()

    def _follow(self, index: int, told: mirrors.Follow, position: mirrors.Position | None = None) -> None:
        """Applies the coordinator's step to this host's copy of the parameters, too. Raises Undecided."""
        one = self._exchange(index)
        if not self._host.follow(one, told):
            return
        if self.last_step is not None and position is not None:
            self.last_step.note_step(position)
        if one.is_in_crew:  # after an all-reduce between hosts, the proxy needs no acknowledgement of the step
            if sent_bytes := self._host.count_bytes():
                self.notes.has_sent(index, sent_bytes)
        # only the worker that receives other hosts' gradients acknowledges the step
        elif one.host is None or one.host.is_lead:
            self.line.send(mirrors.Took(index, told.number))

    def _exchange(self, index: int) -> RemoteExchange:
        if not 0 <= index < len(self.exchanges):
            raise HostError(f"the coordinator named exchange {index}; this worker has {len(self.exchanges)}")
        return self.exchanges[index]

    def _take(self, tensors: Sequence[torch.Tensor], name: str) -> None:
        with torch.no_grad():
            for place, tensor in enumerate(tensors):
                tensor.copy_(self._mail.take(f"{name}/{place}", tensor.dtype, tensor.shape))

    def _send_early(self, exchanges: Sequence[RemoteExchange]) -> None:
        if self.is_from_afar and not self._is_newcomer and self.job.pace.averages_gradients:
            for exchange in exchanges:
                exchange.send_early(lambda: self.is_replaying)


def _raised(failure: messages.Failed) -> BaseException:
    return {"Interrupted": KeyboardInterrupt(), "SystemExit": SystemExit(0)}.get(failure.kind) or failure.as_error()
