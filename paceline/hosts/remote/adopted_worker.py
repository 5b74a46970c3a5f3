"""Lets a worker that torchrun or Ray has started on the coordinator's host use the run's shared memory directly.

    worker --settle: address of a Unix socket--> link --> proxy (remote_worker_proxy.py)
    worker <-- Unix socket: descriptors of the launcher's channel, the status board and the log -- proxy

At first, each worker connects to a proxy process, as workers on other hosts do. The proxy sends this worker the run's
file descriptors, and then only waits for the worker's end. If the proxy is killed, the kernel kills the worker, even a
stopped one. So a worker that counts as dead cannot write to shared memory any more.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import msgspec

from paceline.config import Job
from paceline.core.memory.channel import Channel, Closed
from paceline.core.memory.run_state import Aborted
from paceline.core.process import context as contexts
from paceline.core.process import table_scalings
from paceline.core.process.context import Context
from paceline.core.process.process_config import ProcessConfig
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import HostError
from paceline.hosts.allreduce.bucket_publisher import GradientsAhead
from paceline.hosts.allreduce.multi_host_push import MultiHostPusher
from paceline.hosts.allreduce.placement import may_reduce
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.worker_link import STOPPED, ProxyChannel
from paceline.hosts.links.worker_link_proxy import ProxyConnection, last_word
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.rpc_methods import Call, Calls, RemoteProcessId, calling
from paceline.system.map_via_proc import this_host

_F_SETSIG = 10  # the command F_SETSIG, which CPython's fcntl module lacks
_PEER = struct.Struct("3i")  # layout of the kernel's struct ucred: pid, uid, gid
_TAKEN_S = 5.0  # how long a worker and its proxy wait for each other on their Unix socket
_LOOK_S = 1.0
_DONE, _FAILED = b"d", b"f"  # what a worker sends when it ends: success or failure


# --- the coordinator's side ---


def may_settle(asked: RemoteProcessId, job: Job) -> bool:
    """True if this worker can use the coordinator's shared memory without a proxy."""
    is_here = asked.host == this_host() and asked.pid != os.getpid()
    is_reducer = asked.are_apart and may_reduce(job)  # a worker that averages gradients with other hosts needs a proxy
    return is_here and not is_reducer and job.server_hosts <= 1


def prepare_to_leave(asked: RemoteProcessId, setup: bytes, descriptors: tuple[int, ...]) -> socket.socket | None:
    """Sends a worker its setup and the run's file descriptors. Returns the socket on which the worker will report its
    end. Returns None if the worker cannot be reached, or another process answers."""
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(_TAKEN_S)
        sock.connect(asked.endpoint)
        if _peer(sock) != (asked.pid, os.geteuid()):
            raise PermissionError
        Channel(sock).send(messages.AdoptWorker(setup), descriptors)
    except (OSError, Closed):
        sock.close()
        return None
    return sock


def guard(sock: socket.socket, line: ProxyConnection) -> None:
    """Waits for the worker's end. Raises WorkersLost if its process has died, and SystemExit if its script has raised
    an exception."""
    poll = select.poll()
    for descriptor in (sock.fileno(), line.process):
        poll.register(descriptor, select.POLLIN)
    while not poll.poll(_LOOK_S * 1000):
        line.see_others()
    sock.setblocking(False)
    try:
        said = sock.recv(1)
    except OSError:
        said = b""
    if said == _FAILED:
        raise SystemExit(1)
    if said != _DONE:
        raise line.lost("its process has ended")


# --- the worker's side ---


def settle(line: ProxyChannel, rank: int, around: Topology) -> AdoptedWorker | None:
    """Makes this process use the run's shared memory instead of a proxy, and closes the link to the proxy. Returns None
    if the worker needs the proxy. Raises NotLetIn, HostError."""
    with socket.socket(socket.AF_UNIX) as endpoint:
        address = b"\0paceline-" + os.urandom(16).hex().encode()  # a Linux abstract socket address, which needs no file
        endpoint.bind(address)
        endpoint.listen(1)
        proxy: Calls = calling(lambda call: _ask(line, call))
        if not proxy.register(RemoteProcessId(this_host(), os.getpid(), address, around.are_apart)):
            return None
        line.is_over = True
        endpoint.settimeout(_TAKEN_S)
        try:
            sock, _ = endpoint.accept()
            if _peer(sock)[1] != os.geteuid():
                raise PermissionError("another user has connected")
            told, (channel, run_state, log) = Channel(sock).receive()
        except (OSError, Closed) as error:
            raise HostError(f"worker {rank} could not get the run's shared memory: {error}") from None
    line.link.close()
    assert isinstance(told, messages.AdoptWorker)
    known = msgspec.msgpack.decode(told.setup, type=ProcessConfig)
    table_scalings.take_up(known.scalings)
    context = Context.of(known, "worker", rank, Channel(socket.socket(fileno=channel)), run_state)
    os.close(run_state)
    context.run_state.register_process(rank, os.getpid())
    if around.are_apart:
        context.run_state.cores = 0  # no busy-waiting: threads for links to other hosts need the cores
        context = replace(context, pushing=GradientsAhead if context.job.pace.averages_gradients else MultiHostPusher)
    return AdoptedWorker(context, sock, log)


def _ask(line: ProxyChannel, call: Call) -> Any:
    line.send(remote_messages.RpcRequest([], call))
    return line.answer(lambda asked: None).value


class AdoptedWorker:
    """Reports the output, signals, errors and end of a worker that uses the run's shared memory without a proxy."""

    def __init__(self, context: Context, sock: socket.socket, log: int) -> None:
        self.context, self._sock, self._log = context, sock, log
        self.rank, self.job, self.directory = context.rank, context.job, context.directory
        self.is_over = False
        _die_with_the_other_end_of(sock)

    @property
    def _worker(self) -> contexts.CurrentWorker:
        return contexts.worker or LocalRuntime(self.context)

    def tell(self, text: str) -> None:
        """Shows the user a message. Raises Closed."""
        self.context.channel.send(messages.UserNotice(text))

    def printed(self, data: bytes) -> None:
        """Writes the script's output to the worker's log. Any thread may call it."""
        os.write(self._log, data)

    def terminated(self, *, comes_again: bool) -> None:
        """Handles SIGTERM: asks all workers to stop after the same step.

        Kills this process instead if it may be restarted (``comes_again``) and another worker is missing already. Any
        thread may call this method.
        """
        if comes_again and self.context.run_state.has_unreplaced_worker:
            os.kill(os.getpid(), signal.SIGKILL)
        with suppress(Closed):
            self.context.channel.send(messages.Interrupt(1))

    def finish(self) -> None:
        if not self.is_over:
            with self._stoppable():
                self._worker.finish()
            self._leave(_DONE)

    def broke(self, failure: messages.Failed) -> None:
        if not self.is_over:
            with self._stoppable():
                self._worker.flush_metrics()
                self.context.channel.send(failure)
            self._leave(_FAILED)

    def stopped(self, reason: str) -> None:
        """Prints why the run is being stopped: the launcher's reason, or else ``reason``."""
        if not self.is_over:
            told = last_word(self.context.channel, reason)
            sys.stderr.write(f"paceline: worker {self.rank} stopped, as the run has ended: {told}\n")
            sys.stderr.flush()
            with suppress(Aborted, Closed):
                self._worker.flush_metrics()
            self.abandon()

    def abandon(self) -> None:
        if not self.is_over:
            self._leave(_FAILED)

    @contextmanager
    def _stoppable(self) -> Iterator[None]:
        try:
            yield
        except (Aborted, Closed) as stopped:
            self.stopped(str(stopped))
            raise SystemExit(STOPPED) from None

    def _leave(self, word: bytes) -> None:
        """Reports the worker's end to its proxy. From then on, this process is not killed when the proxy exits."""
        self.is_over = True
        _die_with_the_other_end_of(self._sock, no_more=True)
        with suppress(OSError):
            self._sock.send(word)
        self._sock.close()


def _die_with_the_other_end_of(sock: socket.socket, *, no_more: bool = False) -> None:
    """Makes the kernel kill this process when the other end of the socket closes. ``no_more``: undoes that."""
    import fcntl  # imported here, since Windows does not have this module

    flags = fcntl.fcntl(sock, fcntl.F_GETFL)
    if no_more:
        fcntl.fcntl(sock, fcntl.F_SETFL, flags & ~os.O_ASYNC)
        return
    fcntl.fcntl(sock, _F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(sock, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(sock, fcntl.F_SETFL, flags | os.O_ASYNC)
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    if poll.poll(0):  # the other end closed before the kernel was told to kill this process
        os.kill(os.getpid(), signal.SIGKILL)


def _peer(sock: socket.socket) -> tuple[int, int]:
    pid, user, _ = _PEER.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))
    return pid, user
