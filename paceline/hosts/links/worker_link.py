"""Connects a remote worker with its proxy on the coordinator's host. Ends the worker's process if the connection is
lost."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, TypeAlias

import torch

from paceline.network.link import Event, Link, LinkClosed, LinkEnded, Received
from paceline.network.tensor_inbox import TensorInbox, send, send_document
from paceline.protocol.hosts import mirror_messages, remote_messages

# The requests that the proxy may send to a worker while the worker waits for the answer to its own call.
Asked: TypeAlias = (
    remote_messages.GetScriptState
    | remote_messages.SetScriptState
    | remote_messages.KeepServedRows
    | remote_messages.GetInitialParameters
    | remote_messages.Final
    | remote_messages.GetCallSite
    | mirror_messages.SendAverage
    | mirror_messages.SendOwn
    | mirror_messages.CommitStep
)
STOPPED = 75  # the exit code of a worker that was told to stop, or has lost the coordinator
_GRACE_S = 2.0  # how long the script may continue after the run has ended, before its process is killed


class RankInUseError(Exception):
    """The coordinator has refused this process, since it believes that the rank's previous process is still alive."""


class ProxyChannel:
    """The connection of remote worker ``rank`` to its proxy: sends calls and tensors, and waits for answers."""

    def __init__(self, rank: int) -> None:
        self._rank, self.inbox, self.is_over = rank, TensorInbox(), False
        self.is_in = False  # True once the coordinator has accepted this process
        self.is_leaving = False  # True once the script has ended and waits for its last answer
        self.asks = False  # True while the script is blocked in a call to the coordinator
        self.awaits = False  # True from a call until its answer: meanwhile, no other call can be sent
        self.is_ending = False  # True once this process was told to stop, or has lost the coordinator
        self.link: Link  # set when the connection is made
        # while a thread holds this lock, a lost connection does not end the process
        self.delays_exit = threading.Lock()
        self._said = threading.Lock()
        self.start_clock()
        # Tests run workers as threads, which must not kill the process.
        self._is_process = threading.current_thread() is threading.main_thread()

    def sink(self, event: Event) -> None:
        """Handles a message of the proxy, or the link's end. If the run is over, prints why. The script's next call of
        paceline then ends the process. Without such a call, the process is killed after _GRACE_S."""
        match event:
            case Received(message=remote_messages.RpcResponse()) if self.is_leaving:
                self.is_over = True  # the link will end next, which is no error
            case Received(message=remote_messages.RunEnded(reason=reason)) if not self.is_over:
                self._end_soon(f"the run has ended: {reason}")
            case LinkClosed(reason=reason) if self.is_in and not self.is_over:
                self._end_soon(f"it lost the connection to the run: {reason}")
        self.inbox.put(event)

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Context manager for sending: exits the process if the connection is lost inside the ``with`` block."""
        try:
            yield
        except LinkEnded as lost:
            self._lost(str(lost))

    @contextmanager
    def asking(self) -> Iterator[None]:
        before, self.asks, begun_s = self.asks, True, time.monotonic()
        try:
            yield
        finally:
            self.asks = before
            if not before:
                self._computes_since_s += time.monotonic() - begun_s

    def start_clock(self) -> None:
        """Starts to measure how long the script computes its next gradient."""
        self._computes_since_s = time.monotonic()

    def computed_s(self) -> float:
        """Returns how long the script has computed since ``start_clock``, without its calls to the coordinator."""
        return time.monotonic() - self._computes_since_s

    def send(self, message: Any) -> None:
        with self.kept():
            self.link.send(message)

    def put(self, what: str, tensor: torch.Tensor) -> None:
        with self.kept():
            send(self.link, what, tensor.cpu())

    def put_document(self, prefix: str, value: Any) -> Any:
        with self.kept():
            return send_document(self.link, prefix, value)

    def answer(self, heed: Callable[[Asked], None]) -> remote_messages.RpcResponse:
        """Waits for the answer to the worker's call. ``heed``: handles requests that arrive before the answer."""
        self.awaits = True
        while True:
            match self.inbox.events.get():
                case Received(message=remote_messages.RpcResponse() as answer):
                    self.awaits = False
                    return answer
                case Received(message=asked) if isinstance(asked, Asked):
                    heed(asked)
                case Received(message=remote_messages.RunEnded(reason=reason)):
                    self.give_up(reason)
                case LinkClosed(reason=reason):
                    self._lost(reason)

    def _lost(self, reason: str) -> NoReturn:
        if not self.is_in:
            raise RankInUseError(reason)
        self.give_up(reason)

    def give_up(self, reason: str) -> NoReturn:
        """Ends the process with SystemExit. Prints the reason unless another thread has."""
        self._say(f"it lost the connection to the run: {reason}")
        self.is_over = self.is_ending = True
        with self.delays_exit:
            raise SystemExit(STOPPED)

    def _end_soon(self, why: str) -> None:
        self.is_ending = True
        if self._is_process:
            watch = threading.Timer(_GRACE_S, self._end_by_force)
            watch.daemon = True
            watch.start()  # starts the kill timer before printing, since printing may block
        self._say(why)

    def _say(self, why: str) -> None:
        if self._said.acquire(blocking=False) and sys.stderr is not None:  # only one thread prints
            with suppress(OSError, ValueError):  # stderr may be closed
                sys.stderr.write(f"paceline: worker {self._rank} stopped, as {why}\n")
                sys.stderr.flush()

    def _end_by_force(self) -> None:
        with self.delays_exit:
            if not self.is_over:
                os._exit(STOPPED)
