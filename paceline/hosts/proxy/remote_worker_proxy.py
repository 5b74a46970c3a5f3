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

from paceline.core.checkpoint.script_state import KeptOptimizer, ScriptState
from paceline.core.data.seeds import seed_all
from paceline.core.launcher.forked_process import ForkArguments, import_as_workers, tell_exit
from paceline.core.memory.run_state import AWAITS_ITS_WORKER
from paceline.core.params.packing import Tensors, unpack
from paceline.core.process import context as contexts
from paceline.core.process.context import Context
from paceline.core.steps.call_site import tell_where_asked
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import HostError, NotBack
from paceline.hosts.links.proxy_endpoints import CAME, GONE, WAITS, ProxyEndpoints
from paceline.hosts.links.worker_link_proxy import ProxyConnection, listening, next_event, reporting_end, tell_starter
from paceline.hosts.proxy.host_aggregation_proxy import ReceivedPush
from paceline.hosts.proxy.remote_calls_proxy import Proxy
from paceline.hosts.proxy.remote_epochs_proxy import ProxyBuffers
from paceline.hosts.remote.adopted_worker import guard, may_settle, prepare_to_leave
from paceline.network.job_key import JobKey, job_key
from paceline.network.link import Link, PeerConnected
from paceline.network.tensor_inbox import TensorInbox, send_packed
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.rpc_methods import Calls, RemoteProcessId
from paceline.system.prctl import name_process

_SOON_S = 3.0  # the user is told of a lost worker only if it has not reconnected within this time

# sends the run's file descriptors to a worker on this host, and returns the socket to it
Give: TypeAlias = Callable[[RemoteProcessId], socket | None]


def run_worker_proxy(forked: ForkArguments) -> None:
    context = forked.context
    endpoint = msgspec.msgpack.decode(forked.setup.roles["worker"].told, type=ProxyEndpoints)
    name_process(f"paceline:d{context.rank}", forked.setup.command)
    context.run_state.cores = 0  # no busy-waiting: the workers are other processes, and need the cores
    seed_all(context.job.seed)
    import_as_workers(forked.setup)
    assert forked.payload is not None
    key = None if endpoint.insecure else job_key(os.environ)
    give = partial(prepare_to_leave, setup=forked.told, descriptors=forked.descriptors)
    try:
        run_proxy(context, endpoint, forked.payload, key, partial(setattr, contexts, "worker"), give)
    except SystemExit as end:  # ``run_proxy`` raises it if the worker's script has failed
        tell_exit(context, end.code)
        raise


def run_proxy(
    context: Context,
    endpoint: ProxyEndpoints,
    report: int,
    key: JobKey | None,
    made: Callable[[LocalRuntime], None],
    give: Give = lambda asked: None,
) -> None:
    """Answers the calls of worker ``context.rank`` until its script has ended.

    ``made``: a callback that gets the object that executes the calls. ``give``: sends the run's file descriptors to a
    worker on this host. Raises WorkersLost, HostError, Aborted.
    """
    inbox, rank = TensorInbox(), context.rank
    with listening(context, endpoint, endpoint.ports[rank], key, remote_messages.Any_, inbox.sink, inbox.get_buffer):
        tell_starter(report, str(rank), WAITS)
        try:
            link = _await_worker(context, inbox, endpoint)
        except NotBack:
            tell_starter(report, str(rank), GONE)
            raise
        tell_starter(report, str(rank), CAME)
        line = ProxyConnection(context, link, inbox, endpoint.name_of(rank))
        with reporting_end(context, link):
            if not _has_settled(context, line, give):
                _answer_calls(context, line, made)


def _has_settled(context: Context, line: ProxyConnection, give: Give) -> bool:
    """Lets a worker on this host use shared memory without this proxy, and waits until the worker ends. Returns False
    if the worker needs the proxy. Raises WorkersLost, Aborted, and SystemExit if the script has raised an exception."""
    call = line.next_ask().call
    if not call.is_to(Calls.register):
        raise HostError(f"worker {context.rank} called {type(call).__name__} before settle")
    asked: RemoteProcessId = msgspec.structs.astuple(call)[0]
    sock = None
    if may_settle(asked, context.job):
        line.knows_process(asked.pid)
        sock = give(asked) if line.process >= 0 else None
        line.maps_memory = sock is not None
    with line.kept():
        line.link.send(remote_messages.RpcResponse(remote_messages.Status(), sock is not None))
    if sock is None:
        return False
    line.link.close()
    with sock:
        guard(sock, line)
    return True


def _answer_calls(context: Context, line: ProxyConnection, made: Callable[[LocalRuntime], None]) -> None:
    def waits_in() -> str:
        return str(line.ask_worker(remote_messages.GetCallSite()).kept)

    buffers = ProxyBuffers(line)
    runtime = LocalRuntime(replace(context, pushing=ReceivedPush), _KeptElsewhere(line, buffers), waits_in)
    made(runtime)
    tell_where_asked(context, waits_in)
    Proxy(context, runtime, line, buffers).serve()


def _await_worker(context: Context, inbox: TensorInbox, endpoint: ProxyEndpoints) -> Link:
    rank, limit_s = context.rank, context.job.return_timeout
    comes_again = context.run_state.deaths[rank] > 0
    began_s, name, is_told = time.monotonic(), endpoint.name_of(rank), False
    with context.run_state.waiting(AWAITS_ITS_WORKER):
        while True:
            event = next_event(inbox, context.run_state)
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
                    fix="restart it; a larger --reconnect-timeout (PACELINE_RECONNECT_TIMEOUT) waits longer",
                )
            elif comes_again and not is_told and time.monotonic() > began_s + _SOON_S:
                until = time.strftime("%H:%M:%S", time.localtime(time.time() + limit_s - _SOON_S))
                text = f"waiting for {name} to start again, until {until} (--reconnect-timeout {limit_s:g})"
                context.channel.send(messages.UserNotice(text))
                is_told = True
            elif not comes_again and endpoint.come_s and time.monotonic() > began_s + endpoint.come_s:
                raise HostError(
                    f"{name} did not connect within {endpoint.come_s:g} s",
                    why=f"its process has ended, or cannot reach {endpoint.host}; its output has the reason",
                    fix=f"test it: paceline doctor --listen here, then there: paceline doctor --peer {endpoint.host}",
                )
            elif not comes_again and not os.path.exists(f"/proc/{endpoint.starter}"):
                raise HostError(f"{name} did not connect, and the process that was to start it has ended")


class _KeptElsewhere(ScriptState):
    """Saves and restores the objects of a remote worker's script, such as learning rate schedulers."""

    is_of_this_process = False

    def __init__(self, line: ProxyConnection, buffers: ProxyBuffers) -> None:
        super().__init__()
        self._line, self._received = line, buffers

    def state(
        self, dist_optimizers: Sequence[KeptOptimizer], tensors: Tensors, *, random: bool = False
    ) -> dict[str, Any]:
        shown = self._line.ask_worker(remote_messages.GetScriptState(random))
        document, own = self._line.inbox.take_packed("kept", shown.kept)
        tensors.update(own)
        return dict(document)

    def load(
        self,
        document: dict[str, Any],
        tensors: Tensors,
        dist_optimizers: Sequence[KeptOptimizer],
        *,
        random: bool = False,
    ) -> None:
        self._line.ask_worker(
            remote_messages.SetScriptState(send_packed(self._line.link, "keep", document, tensors), random)
        )
        self._received.receive_buffers()
        for dist_optimizer, settings in zip(dist_optimizers, document["settings"], strict=True):
            dist_optimizer.load_settings(unpack(settings, tensors))
