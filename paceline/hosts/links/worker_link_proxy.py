"""Connects a proxy with its remote worker: receives calls one at a time, and decides when the worker is lost."""

from __future__ import annotations

import os
import queue
import select
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from paceline.core.memory.channel import Channel, Closed
from paceline.core.memory.run_state import AWAITS_ITS_WORKER, Aborted, RunState
from paceline.core.process.context import Context
from paceline.errors import ConfigError, WorkersLost
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.hosts.links.worker_link import Asked
from paceline.network.job_key import JobKey
from paceline.network.link import (
    Disconnected,
    Event,
    Link,
    LinkClosed,
    LinkEnded,
    LinkSettings,
    PeerConnected,
    PlacePayload,
    Received,
    Reconnected,
)
from paceline.network.listener import Listener
from paceline.network.tensor_inbox import PATIENCE, TensorInbox
from paceline.network.tls import Credentials
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.link_session import Peer
from paceline.system.system_calls import pidfd_kill, pidfd_open

_LOOK_S = 0.1  # how often a waiting proxy checks whether the run is being stopped
_LAST_WORD_S = 1.0
_KILLED_S = 1.0  # how long to wait for a killed process to end

_Said = TypeVar("_Said", remote_messages.RpcRequest, remote_messages.WorkerResponse)


def next_event(inbox: TensorInbox, run_state: RunState) -> Event | None:
    """Returns the next event, or None if none arrives within _LOOK_S. Raises Aborted if the run is being stopped."""
    try:
        return inbox.events.get(timeout=_LOOK_S)
    except queue.Empty:
        if run_state.abort:
            raise Aborted("the run is being stopped") from None
        return None


def tell_starter(descriptor: int, who: str, what: str) -> None:
    """Writes a status line to the process that starts workers.

    ``who``: a worker's rank, or "s1" for server 1. ``what``: its state (not connected yet, connected, or lost).
    """
    with suppress(BrokenPipeError):  # the process that reads this may have ended
        os.write(descriptor, f"{who} {what}\n".encode())


def last_word(channel: Channel, reason: str) -> str:
    """Returns the launcher's reason for the run's end, or ``reason`` if the launcher sends none within _LAST_WORD_S."""
    poll = select.poll()
    with suppress(Closed, OSError, ValueError):
        poll.register(channel, select.POLLIN)
        if poll.poll(_LAST_WORD_S * 1000):
            for message, _ in channel.drain():
                reason = message.reason if isinstance(message, messages.Stop) else reason
    return reason


@contextmanager
def listening(
    context: Context,
    endpoint: ProxyEndpoints,
    port: int,
    key: JobKey | None,
    types: Any,
    sink: Callable[[Event], None],
    place: PlacePayload,
) -> Iterator[None]:
    """Context manager: listens at a proxy's port, and closes all links at the end. ``types``: the valid messages.
    ``sink`` handles messages and the ends of links. ``place`` returns memory for received data. Raises HostError."""
    end = LinkSettings(
        me=Peer(context.rank, "proxy"),
        job=endpoint.job,
        messages=types,
        sink=sink,
        place=place,
        credentials=None if key is None else Credentials.issue(key),
        insecure=endpoint.insecure,
        patience=PATIENCE,
    )
    listener = Listener(end, endpoint.host, port, shared=True)
    try:
        yield
    finally:
        listener.close_all()


@contextmanager
def reporting_end(context: Context, link: Link) -> Iterator[None]:
    """Context manager: if the ``with`` block fails, tells the remote process why the run ends."""
    try:
        yield
    except (SystemExit, WorkersLost):
        raise
    except BaseException as error:
        is_stopped = isinstance(error, Aborted | Closed)
        reason = str(error) if is_stopped else f"the process that stands for this {context.role} failed: {error}"
        with suppress(LinkEnded, TimeoutError):
            link.send(remote_messages.RunEnded(last_word(context.channel, reason)), timeout_s=_LAST_WORD_S)
            link.flush(_LAST_WORD_S)
        raise


class ProxyConnection:
    """Exchanges messages with remote worker ``context.rank``. Its methods raise WorkersLost when the worker is lost.
    ``name``: what messages to the user call the worker."""

    def __init__(self, context: Context, link: Link, inbox: TensorInbox, name: str) -> None:
        self.link, self.inbox, self.rank, self._name = link, inbox, context.rank, name
        self._broken = ""  # why there is no connection at the moment; empty if there is one
        self._run_state, self._channel, self._hang_s = context.run_state, context.channel, context.job.hang_timeout
        self.process = -1  # descriptor (pidfd) of the worker's process, if it is on this host
        self.maps_memory = False  # True if the worker uses the coordinator's memory

    def knows_process(self, pid: int) -> None:
        """Records the worker's pid, if it runs on this host."""
        with suppress(OSError, OverflowError):
            self.process = pidfd_open(pid)

    def see_others(self) -> None:
        """Raises WorkersLost if another process has connected as this worker."""
        while not self.inbox.events.empty():
            if isinstance(self.inbox.events.get(), PeerConnected):
                raise self.lost("another process has taken its place")

    def next_ask(self) -> remote_messages.RpcRequest:
        """Waits for the worker's next call. Raises Aborted."""
        return self._next(remote_messages.RpcRequest)

    def ask_worker(self, asked: Asked) -> remote_messages.WorkerResponse:
        """Sends a request to the worker, whose script is blocked in a call, and returns the reply. Raises Aborted, or
        the worker's ConfigError."""
        with self.kept():
            self.link.send(asked)
        shown = self._next(remote_messages.WorkerResponse)
        if shown.failure is not None:
            raise ConfigError(shown.failure.what, why=shown.failure.why, fix=shown.failure.fix)
        return shown

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Context manager for sending: raises WorkersLost if the connection is lost inside the ``with`` block."""
        try:
            yield
        except LinkEnded as lost:
            raise self.lost(str(lost)) from None

    def flush(self) -> None:
        with self._run_state.waiting(AWAITS_ITS_WORKER), self.kept():
            self.link.flush()

    def _next(self, kind: type[_Said]) -> _Said:
        with self._run_state.waiting(AWAITS_ITS_WORKER):
            while True:
                event = next_event(self.inbox, self._run_state)
                if event is not None and event.link is not self.link:
                    if isinstance(event, PeerConnected):  # the worker was restarted: its new process needs a new proxy
                        raise self.lost("another process has taken its place")
                    continue
                match event:
                    case Received(message=said) if isinstance(said, kind):
                        return said
                    case Received(message=remote_messages.Printed(data=data)):
                        os.write(1, data)  # the proxy's stdout is the worker's log
                    case Received(message=remote_messages.IdleReport(seconds=still_s)):
                        if still_s >= self._hang_s and self._run_state.is_awaited(self.rank):
                            why = f"it made no progress for {still_s:.0f} s while other workers waited for it"
                            raise self.lost(why)
                    case Received(message=remote_messages.Terminated(comes_again=comes_again)):
                        if comes_again and self._run_state.has_unreplaced_worker:
                            raise self.lost("the worker is restarted together with another missing worker")
                        self._channel.send(messages.Interrupt(1))
                    case Disconnected(reason=reason):
                        self._broken = f"{reason}, then "
                    case Reconnected():
                        self._broken = ""
                    case LinkClosed(reason=reason):
                        raise self.lost((self._broken + reason).replace(str(self.link.peer), "it"))

    def lost(self, reason: str) -> WorkersLost:
        """Returns the error for a lost worker. Kills the worker if it maps the coordinator's memory, so that it cannot
        write there later."""
        if self.process >= 0 and self.maps_memory:
            with suppress(ProcessLookupError):
                pidfd_kill(self.process)
            select.select([self.process], [], [], _KILLED_S)
        return WorkersLost(
            f"{self._name} is lost: {reason}",
            why="the worker's process has ended, its machine is down, or the network is interrupted",
        )
