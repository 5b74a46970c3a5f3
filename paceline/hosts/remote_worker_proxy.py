"""Runs the proxy of a remote worker, which executes the worker's calls on the coordinator's shared memory.

    remote worker --Ask--> link --> Proxy --> LocalSeat, Passes, Exchange, ...
                  <-- Answer -- link <--'

The proxy is a process on the coordinator's host. It runs no script and has no model. For each call, it runs the code
that a worker on this host would run. So training works the same with remote and local workers.

The proxy first reports that it waits, so that torchrun or Ray can start the worker. If the link is lost for good, the
worker counts as dead, and the proxy ends. A new proxy then waits at the same port for a replacement.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from socket import socket
from typing import Any, TypeAlias

import msgspec

from paceline.data.seeds import seed_all
from paceline.engine.checkpoint.keeping import Keeper, KeptOptimizer
from paceline.engine.launcher.forked_process import ForkArguments, import_as_workers, tell_exit
from paceline.engine.process import context as contexts
from paceline.engine.process.context import Context
from paceline.engine.process.kernel_attributes import name_process
from paceline.engine.steps.place import tell_where_asked
from paceline.engine.worker.local_seat import LocalSeat
from paceline.errors import HostError, NotBack
from paceline.hosts.adopted_worker import guard, hand_over, may_settle
from paceline.hosts.host_push_proxy import ReceivedPush
from paceline.hosts.links.proxy_door import CAME, GONE, WAITS, Door
from paceline.hosts.links.worker_link_proxy import ProxyConnection, listening, next_event, reporting_end, tell_starter
from paceline.hosts.remote_calls_proxy import Proxy
from paceline.hosts.remote_passes_proxy import ProxyBuffers
from paceline.memory.board import AWAITS_ITS_WORKER
from paceline.network.job_key import JobKey, job_key
from paceline.network.link import Link
from paceline.network.link_ends import PeerConnected
from paceline.network.mail import Mail, send_packed
from paceline.params.packing import Tensors, unpack
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.calls import Calls, RemoteProcessId

_SOON_S = 3.0  # the user is told of a lost worker only if it has not reconnected within this time

# sends the run's file descriptors to a worker on this host, and returns the socket to it
Give: TypeAlias = Callable[[RemoteProcessId], socket | None]


def stand_for_worker(forked: ForkArguments) -> None:
    context = forked.context
    door = msgspec.msgpack.decode(forked.setup.roles["worker"].told, type=Door)
    name_process(f"paceline:d{context.rank}", forked.setup.command)
    context.board.cores = 0  # no busy-waiting: the workers are other processes, and need the cores
    seed_all(context.job.seed)
    import_as_workers(forked.setup)
    assert forked.payload is not None
    key = None if door.insecure else job_key(os.environ)
    give = partial(hand_over, setup=forked.told, descriptors=forked.descriptors)
    try:
        run_proxy(context, door, forked.payload, key, partial(setattr, contexts, "worker"), give)
    except SystemExit as end:  # ``run_proxy`` raises it if the worker's script has failed
        tell_exit(context, end.code)
        raise


def run_proxy(
    context: Context,
    door: Door,
    report: int,
    key: JobKey | None,
    made: Callable[[LocalSeat], None],
    give: Give = lambda asked: None,
) -> None:
    """Answers the calls of worker ``context.rank`` until its script has ended.

    ``made``: a callback that gets the object that executes the calls. ``give``: sends the run's file descriptors to a
    worker on this host. Raises WorkersLost, HostError, Aborted.
    """
    mail, rank = Mail(), context.rank
    with listening(context, door, door.ports[rank], key, remote_messages.Any_, mail.sink, mail.place):
        tell_starter(report, str(rank), WAITS)
        try:
            link = _await_worker(context, mail, door)
        except NotBack:
            tell_starter(report, str(rank), GONE)
            raise
        tell_starter(report, str(rank), CAME)
        line = ProxyConnection(context, link, mail, door.name_of(rank))
        with reporting_end(context, link):
            if not _has_settled(context, line, give):
                _answer_calls(context, line, made)


def _has_settled(context: Context, line: ProxyConnection, give: Give) -> bool:
    """Lets a worker on this host use shared memory without this proxy, and waits until the worker ends. Returns False
    if the worker needs the proxy. Raises WorkersLost, Aborted, and SystemExit if the script has raised an exception."""
    call = line.next_ask().call
    if not call.is_to(Calls.settle):
        raise HostError(f"worker {context.rank} called {type(call).__name__} before settle")
    asked: RemoteProcessId = msgspec.structs.astuple(call)[0]
    sock = None
    if may_settle(asked, context.job):
        line.knows_process(asked.pid)
        sock = give(asked) if line.process >= 0 else None
        line.maps_memory = sock is not None
    with line.kept():
        line.link.send(remote_messages.Answer(remote_messages.Status(), sock is not None))
    if sock is None:
        return False
    line.link.close()
    with sock:
        guard(sock, line)
    return True


def _answer_calls(context: Context, line: ProxyConnection, made: Callable[[LocalSeat], None]) -> None:
    def waits_in() -> str:
        return str(line.ask_worker(remote_messages.Where()).kept)

    buffers = ProxyBuffers(line)
    seat = LocalSeat(replace(context, pushing=ReceivedPush), _KeptElsewhere(line, buffers), waits_in)
    made(seat)
    tell_where_asked(context, waits_in)
    Proxy(context, seat, line, buffers).serve()


def _await_worker(context: Context, mail: Mail, door: Door) -> Link:
    rank, limit_s = context.rank, context.job.return_timeout
    comes_again = context.board.deaths[rank] > 0
    began_s, name, is_told = time.monotonic(), door.name_of(rank), False
    with context.board.waiting(AWAITS_ITS_WORKER):
        while True:
            event = next_event(mail, context.board)
            if isinstance(event, PeerConnected):
                if event.link.peer.rank == rank and event.link.peer.role == "worker":
                    return event.link
                event.link.end(f"this port is for worker {rank}")
            elif event is not None:
                continue
            elif comes_again and time.monotonic() > began_s + limit_s:
                raise NotBack(
                    f"{name} did not reconnect within {limit_s:g} s",
                    why="the worker's process was not restarted, or it cannot reach this machine",
                    fix="restart it; a larger --return-timeout (PACELINE_RETURN_TIMEOUT) waits longer",
                )
            elif comes_again and not is_told and time.monotonic() > began_s + _SOON_S:
                until = time.strftime("%H:%M:%S", time.localtime(time.time() + limit_s - _SOON_S))
                text = f"waiting for {name} to start again, until {until} (--return-timeout {limit_s:g})"
                context.channel.send(messages.Alarm(text))
                is_told = True
            elif not comes_again and door.come_s and time.monotonic() > began_s + door.come_s:
                raise HostError(
                    f"{name} did not connect within {door.come_s:g} s",
                    why=f"its process has ended, or cannot reach {door.host}; its output has the reason",
                    fix=f"test it: paceline doctor --listen here, then there: paceline doctor --peer {door.host}",
                )
            elif not comes_again and not os.path.exists(f"/proc/{door.starter}"):
                raise HostError(f"{name} did not connect, and the process that was to start it has ended")


class _KeptElsewhere(Keeper):
    """Saves and restores the objects of a remote worker's script, such as learning rate schedulers."""

    is_of_this_process = False

    def __init__(self, line: ProxyConnection, buffers: ProxyBuffers) -> None:
        super().__init__()
        self._line, self._received = line, buffers

    def state(self, exchanges: Sequence[KeptOptimizer], tensors: Tensors, *, random: bool = False) -> dict[str, Any]:
        shown = self._line.ask_worker(remote_messages.Show(random))
        document, own = self._line.mail.take_packed("kept", shown.kept)
        tensors.update(own)
        return dict(document)

    def load(
        self, document: dict[str, Any], tensors: Tensors, exchanges: Sequence[KeptOptimizer], *, random: bool = False
    ) -> None:
        self._line.ask_worker(remote_messages.Keep(send_packed(self._line.link, "keep", document, tensors), random))
        self._received.receive_buffers()
        for exchange, settings in zip(exchanges, document["settings"], strict=True):
            exchange.load_settings(unpack(settings, tensors))
