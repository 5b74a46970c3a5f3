"""A parameter server on another host than the coordinator's. It stores a part of the parameters and updates them.

    workers --gradients--> the server's gradient buffers
    its proxy --SyncStep, Apply--> average, step --> parameters, Newest --> workers;  Stepped, Applied --> its proxy

A proxy process on the coordinator's host tells the server when to step. The server runs the same code as local servers,
in memory with the same layout, and uses only its part of this memory. Workers report a gradient only when all servers
have received it, so gradients are complete before a step.
"""

from __future__ import annotations

import dataclasses
import logging
import queue
import signal
import sys
import threading
from contextlib import suppress
from typing import Any, NoReturn

from paceline.core.launcher.interrupts import Interrupts
from paceline.core.params.average import Vectors
from paceline.errors import HostError, PacelineError
from paceline.hosts.allreduce.mirror import expect_values
from paceline.hosts.links.worker_link import STOPPED
from paceline.hosts.servers import spec_checks
from paceline.hosts.servers.server_optimizer import ServerOptimizer
from paceline.hosts.servers.server_sharding import send_parameters, send_state
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Event, Link, LinkClosed, LinkEnded, PeerConnected, Received
from paceline.network.listener import Listener
from paceline.network.tensor_inbox import TensorInbox, tensor_link_settings
from paceline.paces import MAX_WORKERS
from paceline.protocol.hosts import server_ranges
from paceline.protocol.hosts.link_session import InvalidMessage, Peer
from paceline.protocol.hosts.remote_messages import RunEnded, TensorPiece
from paceline.protocol.messages import Failed
from paceline.system.signals import handle_signals

ROLE = "server"
_CONNECT_S = 30.0

logger = logging.getLogger(__name__)


class Stopped(Exception):
    """Raised if the run is being stopped, or the coordinator is lost."""


def be_server(
    server: int, job: str, address: tuple[str, int], key: JobKey | None, *, ends_all: bool = True
) -> NoReturn:
    """Runs parameter server ``server`` until the run is over. Its proxy listens at ``address``. ``ends_all``: SIGINT
    and SIGTERM stop all workers after the same step, since the run cannot continue without this server."""
    interrupts = Interrupts()

    def terminated(number: int, frame: object) -> None:
        if not interrupts.count(number):
            return
        if interrupts.times > 1:
            sys.exit(STOPPED)
        # In a new thread, since the signal may have interrupted the main thread while it was sending.
        threading.Thread(target=serving.terminated, daemon=True).start()

    try:
        serving = RemoteServer(server, job, address, key)
        with handle_signals([signal.SIGINT, signal.SIGTERM] if ends_all else [], terminated):
            serving.serve()
    except (Stopped, LinkEnded) as stopped:
        sys.stderr.write(f"paceline: server {server} stopped: {stopped}\n")
        sys.exit(STOPPED)
    except PacelineError as error:
        sys.stderr.write(f"error: {error}\n")
        sys.exit(error.exit_code)
    sys.exit(0)


class RemoteServer:
    """Runs parameter server ``server``, whose proxy listens at ``address``. ``key``: None for no encryption."""

    def __init__(self, server: int, job: str, address: tuple[str, int], key: JobKey | None) -> None:
        self._server = server
        self._events: queue.SimpleQueue[Event | PacelineError] = queue.SimpleQueue()
        self._inboxes: dict[int, TensorInbox] = {}  # worker -> mailbox for its gradients
        self._coordinator_inbox = TensorInbox(0)
        self._dist_optimizers: dict[int, ServerOptimizer] = {}
        self._workers: dict[int, Link] = {}
        self._expecting = threading.Lock()
        self._wants: dict[int, server_ranges.GetValues] = {}  # worker -> its unanswered request for parameters
        messages, place = server_ranges.FromCoordinator, self._coordinator_inbox.get_buffer
        end = tensor_link_settings(Peer(server, ROLE), job, messages, self._hear_coordinator, place, key)
        self._coordinator = connect(end, address, _CONNECT_S)
        host = self._coordinator.own_address  # this server's address, which workers on all hosts can reach
        self._listener = Listener(
            dataclasses.replace(end, messages=server_ranges.WorkerToServer, sink=self._hear_worker, place=self._place),
            host,
        )
        self._coordinator.send(server_ranges.ServerAddress(host, self._listener.port))

    # --- called by the links' threads, which must register receive buffers before they read the next message ---

    def _place(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        inbox = self._inboxes.get(link.peer.rank)
        return None if inbox is None else inbox.get_buffer(link, message, size_bytes)

    def _hear_worker(self, event: Event) -> None:
        if isinstance(event, PeerConnected):
            with self._expecting:
                peer = event.link.peer
                places = min(
                    (dist_optimizer.spec.workers for dist_optimizer in self._dist_optimizers.values()),
                    default=MAX_WORKERS,
                )
                if peer.role != "worker" or peer.rank >= places:
                    raise InvalidMessage(f"{peer} is not one of the {places} workers")
                self._workers[peer.rank] = event.link
                for dist_optimizer in self._dist_optimizers.values():
                    dist_optimizer.expect(self._inboxes.setdefault(peer.rank, TensorInbox(0)), peer.rank)
        self._put(event)

    def _hear_coordinator(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.message, server_ranges.Attach):
            try:
                with self._expecting:
                    self._attach(event.message)
            except PacelineError as error:
                self._events.put(error)
                return
        self._put(event)

    def _put(self, event: Event) -> None:
        if not (isinstance(event, Received) and isinstance(event.message, TensorPiece)):
            self._events.put(event)

    def _attach(self, told: server_ranges.Attach) -> None:
        """Allocates memory for an optimizer. Raises ConfigError or HostError if its description is invalid, or its
        class cannot be imported."""
        if told.dist_optimizer != len(self._dist_optimizers):
            count = len(self._dist_optimizers)
            raise HostError(f"the coordinator sent new exchange {told.dist_optimizer}; this server has {count}")
        dist_optimizer = ServerOptimizer(told.dist_optimizer, spec_checks.decode(told.spec), self._server, told.codec)
        expect_values(self._coordinator_inbox, dist_optimizer.index, dist_optimizer.memory, dist_optimizer.spec.table)
        for worker, link in list(self._workers.items()):
            if worker < dist_optimizer.spec.workers:
                dist_optimizer.expect(self._inboxes.setdefault(worker, TensorInbox(0)), worker)
            else:
                del self._workers[worker]
                link.end(f"there are {dist_optimizer.spec.workers} workers")
        self._dist_optimizers[told.dist_optimizer] = dist_optimizer

    def terminated(self) -> None:
        """After a signal, asks all workers to stop after the same step. Any thread may call this method."""
        with suppress(LinkEnded):
            self._coordinator.send(server_ranges.ServerTerminated())

    def serve(self) -> None:
        """Handles messages until the run is over. Raises Stopped if the run was stopped or the coordinator is lost."""
        try:
            while self._handle(self._events.get()):
                pass
        except LinkEnded as lost:
            raise Stopped(str(lost)) from None
        except Stopped:
            raise
        except PacelineError as error:
            self._fail(Failed.of(error))
            raise
        except Exception as error:  # also unexpected errors: the coordinator must learn why the server ends
            logger.exception("server %d", self._server)
            self._fail(Failed("HostError", f"server {self._server} raised {type(error).__name__}: {error}"))
            raise Stopped(str(error)) from None
        finally:
            self._listener.close_all(2.0)
            self._coordinator.close(2.0)

    def _fail(self, failure: Failed) -> None:
        with suppress(LinkEnded):
            self._coordinator.send(server_ranges.Failing(failure))

    def _handle(self, event: Event | PacelineError) -> bool:
        """Handles a message, or the end of a link. Returns False if the run is over."""
        match event:
            case PacelineError():
                raise event
            case PeerConnected(link=link) if link is not self._coordinator:
                self._wants.pop(link.peer.rank, None)
                for dist_optimizer in self._dist_optimizers.values():
                    dist_optimizer.forget(link.peer.rank)
            case Received(link=link, message=server_ranges.GetValues() as want) if link is self._workers.get(
                link.peer.rank
            ):
                self._wants[link.peer.rank] = want
                self._answer_wants()
            case Received(link=link, message=message) if link is self._coordinator:
                self._handle_order(message)
            case LinkClosed(link=link, reason=reason) if link is self._coordinator:
                if link.peer_left:
                    return False
                raise Stopped(reason)
        return True

    def _handle_order(self, message: Any) -> None:
        match message:
            case server_ranges.SetValues(dist_optimizer=index, loads=loads):
                self._find(index).fill(loads)
                self._answer_wants()
            case server_ranges.SyncStep(dist_optimizer=index, follow=follow):
                dist_optimizer = self._find(index)
                dist_optimizer.apply_round(message)
                for source in follow.sources:
                    self._send(
                        dist_optimizer, source[0], server_ranges.SHARE, follow.number, dist_optimizer.memory.params
                    )
                self._coordinator.send(server_ranges.Stepped(index, follow.number))
            case server_ranges.Apply(dist_optimizer=index, part=part, number=number, workers=workers):
                dist_optimizer = self._find(index)
                dist_optimizer.apply(message)
                for worker in workers:
                    self._send(dist_optimizer, worker, part, number, dist_optimizer.memory.slots[worker].copy)
                self._coordinator.send(server_ranges.Applied(index, part, number))
            case server_ranges.Fetch(dist_optimizer=index, number=number):
                dist_optimizer = self._find(index)
                if dist_optimizer.loads < 0:
                    raise HostError(f"the coordinator asked for exchange {index} before it sent the values")
                parameters, state = server_ranges.fetches(number)
                for one in dist_optimizer.parts.values():
                    if parameters:
                        send_parameters(self._coordinator, index, dist_optimizer.memory, dist_optimizer.spec.table, one)
                    if state:
                        send_state(self._coordinator, index, dist_optimizer.memory, one)
                # Waits until the parameters have arrived. Once the reply is sent, the next step may overwrite them.
                self._coordinator.flush()
                self._coordinator.send(server_ranges.Fetched(index, number))
            case RunEnded(reason=reason):
                raise Stopped(reason)

    def _find(self, index: int) -> ServerOptimizer:
        dist_optimizer = self._dist_optimizers.get(index)
        if dist_optimizer is None:
            raise HostError(f"the coordinator named exchange {index}; this server has {len(self._dist_optimizers)}")
        return dist_optimizer

    def _send(self, dist_optimizer: ServerOptimizer, worker: int, part: int, number: int, vectors: Vectors) -> None:
        link = self._workers.get(worker)
        if link is None:
            return  # the worker has died
        try:
            dist_optimizer.send(link, worker, part, number, vectors)
        except LinkEnded:
            self._workers.pop(worker, None)

    def _answer_wants(self) -> None:
        """Answers workers' requests for parameters. A request must wait until the server, too, has the checkpoint that
        the worker has loaded."""
        for worker, want in list(self._wants.items()):
            dist_optimizer = self._dist_optimizers.get(want.dist_optimizer)
            if dist_optimizer is None or dist_optimizer.loads < max(want.loads, 0):
                continue
            del self._wants[worker]
            memory = dist_optimizer.memory
            vectors = memory.slots[worker].copy if want.again and dist_optimizer.spec.parts else memory.params
            self._send(dist_optimizer, worker, server_ranges.WHOLE, want.number, vectors)
            with suppress(LinkEnded, KeyError):
                self._workers[worker].flush()  # blocks until the values have arrived: the next step overwrites them
