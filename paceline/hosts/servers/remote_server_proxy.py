"""The proxy of a parameter server on another host. Other processes on the coordinator's host use it like a local
server.

    shared memory: gradients are complete --> proxy --SyncStep, Apply--> remote server (remote_server.py)
    shared memory: the step is done <-- proxy <--Stepped, Applied-- remote server

This proxy decides when to step, and records which steps are done. The remote server applies the steps, and only it has
the newest values. The coordinator's memory has older values, until ``GradientPusher.fetch_values`` updates them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from paceline.core.exchange.parameter_server import ServerShard, serve, take
from paceline.core.launcher.forked_process import ForkArguments, import_as_workers
from paceline.core.memory.channel import Closed
from paceline.core.memory.run_state import AWAITS_ITS_WORKER, AWAITS_OTHERS, RunState
from paceline.core.process.context import Context
from paceline.core.process.entrypoint import SERVERS
from paceline.errors import HostError, PacelineError, ServerLost
from paceline.hosts.allreduce.mirror import expect_values, sources_of
from paceline.hosts.allreduce.multi_host_push import by_host
from paceline.hosts.links.proxy_endpoints import CAME, WAITS, ProxyEndpoints
from paceline.hosts.links.worker_link_proxy import listening, next_event, reporting_end, tell_starter
from paceline.hosts.servers.remote_server import ROLE
from paceline.hosts.servers.server_sharding import send_parameters, send_state, whole
from paceline.network.job_key import JobKey, job_key
from paceline.network.link import Event, Link, LinkClosed, LinkEnded, PeerConnected, Received
from paceline.network.tensor_inbox import TensorInbox
from paceline.protocol import messages
from paceline.protocol.hosts import server_ranges
from paceline.protocol.hosts.link_session import InvalidMessage
from paceline.protocol.hosts.mirror_messages import ApplyStep
from paceline.protocol.update_log import STEP, Entry


def stand_for_server(forked: ForkArguments) -> None:
    context = forked.context
    endpoint = msgspec.msgpack.decode(forked.setup.roles["server"].told, type=ProxyEndpoints)
    context.run_state.cores = 0  # no busy-waiting: the workers are other processes, and need the cores
    import_as_workers(forked.setup)
    if server_ranges.is_elsewhere(context.rank, context.job.server_hosts):
        assert forked.payload is not None
        run_proxy(context, endpoint, forked.payload, None if endpoint.insecure else job_key(os.environ))
    else:
        serve_several_hosts(context)


def serve_several_hosts(context: Context) -> None:
    """Runs a parameter server on the coordinator's host, for workers on several hosts."""
    serve(context, partial(take, sources=by_host))


def run_proxy(context: Context, endpoint: ProxyEndpoints, report: int, key: JobKey | None) -> None:
    """Runs the proxy of remote server ``context.rank`` until the run is over. ``report``: a file descriptor, to tell
    the process that starts servers whether the server has connected. Raises ServerLost, HostError, Aborted."""
    rank = context.rank
    address = _address_file(context.directory, rank)
    if address.exists():
        raise _lost(rank, "the server's proxy process on this machine has ended")
    proxy = _Proxy(context)
    context.run_state.waits_for = proxy.waits_for
    types = server_ranges.ToCoordinator
    with listening(context, endpoint, endpoint.server_ports[rank], key, types, proxy.sink, proxy.place):
        tell_starter(report, f"s{rank}", WAITS)
        link, here = proxy.await_server(endpoint.starter)
        tell_starter(report, f"s{rank}", CAME)
        address.parent.mkdir(exist_ok=True)
        unfinished = address.with_suffix(".new")  # renamed when complete, so that readers never see a part of the text
        unfinished.write_text(f"{here.host} {here.port}")
        unfinished.rename(address)
        with reporting_end(context, link):
            serve(context, proxy.take_exchange)


def addresses(directory: Path, servers: Sequence[int]) -> dict[int, tuple[str, int]] | None:
    """Returns server number -> (host, port) for these remote servers; None if some have not connected yet."""
    found = {}
    for server in servers:
        with suppress(FileNotFoundError):
            host, port = _address_file(directory, server).read_text().split()
            found[server] = host, int(port)
    return found if len(found) == len(servers) else None


def _address_file(directory: Path, server: int) -> Path:
    return directory / SERVERS / str(server)


def _lost(server: int, reason: str) -> ServerLost:
    return ServerLost(
        f"server {server} is lost: {reason}",
        why="the server's process has ended, its machine is down, or the network is interrupted; its part of the "
        "parameters is lost too",
    )


class _Proxy:
    def __init__(self, context: Context) -> None:
        self._context, self._rank, self._run_state = context, context.rank, context.run_state
        self.inbox = TensorInbox(0)  # receives tensors only in memory that was registered for them
        self._link: Link | None = None
        self._has_address = False
        self._served: dict[int, _ServedRemotely] = {}
        self._failure: PacelineError | None = None

    def waits_for(self) -> int:
        """Returns this proxy's state for deadlock detection. Waiting for a busy remote server is not a deadlock."""
        return AWAITS_ITS_WORKER if any(one.is_busy for one in self._served.values()) else AWAITS_OTHERS

    def await_server(self, starter: int) -> tuple[Link, server_ranges.ServerAddress]:
        """Waits until the server has connected. ``starter``: the ID of the process that starts the server."""
        with self._run_state.waiting(AWAITS_ITS_WORKER):
            while True:
                match next_event(self.inbox, self._run_state):
                    case Received(link=link, message=server_ranges.ServerAddress() as here):
                        return link, here
                    case None if not os.path.exists(f"/proc/{starter}"):
                        raise HostError(f"server {self._rank} did not connect, and what was to start it has ended")
                self.check()

    def take_exchange(self, message: messages.Memory, descriptors: tuple[int, ...]) -> ServerShard:
        served = take(message, descriptors)
        if served.spec.hosts == 1:
            return served  # this optimizer belongs to a ``run.store``, which remote servers do not update
        assert self._link is not None
        index = len(self._served)  # workers use the same index for this optimizer
        made = _ServedRemotely(served, index, message.spec, self._link, self._context, self.check)
        expect_values(self.inbox, index, served.memory, served.spec.table)
        self._served[index] = made
        return made

    def check(self) -> None:
        if self._failure is not None:
            raise self._failure

    def sink(self, event: Event) -> None:
        """Handles the server's messages in the link's thread, so that a finished step wakes waiting workers at once."""
        match event:
            case PeerConnected(link=link):
                if (link.peer.rank, link.peer.role) != (self._rank, ROLE) or self._link is not None:
                    raise InvalidMessage(f"this port is for one connection, of server {self._rank}")
                self._link = link
            case Received(link=link) if link is not self._link:
                raise InvalidMessage(f"this port is for server {self._rank}, not for {link.peer}")
            case Received(message=server_ranges.Stepped() | server_ranges.Applied() | server_ranges.Fetched() as done):
                if done.dist_optimizer not in self._served:
                    raise InvalidMessage(f"the server reported exchange {done.dist_optimizer}, which it does not have")
                self._served[done.dist_optimizer].done(done)
            case Received(message=server_ranges.Failing(failure=said)):
                self._failure = said.as_error()
            case Received(message=server_ranges.ServerTerminated()):
                with suppress(Closed):
                    self._context.channel.send(messages.Interrupt(1))
            case LinkClosed(link=link, reason=reason) if link is self._link:
                self._failure = self._failure or _lost(self._rank, reason)
            case Received(message=server_ranges.ServerAddress()):
                if self._has_address:
                    raise InvalidMessage("the server has already sent its address")
                self._has_address = True
                self.inbox.events.put(event)

    def place(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        return self.inbox.get_buffer(link, message, size_bytes) if link is self._link else None


class _ServedRemotely(ServerShard):
    """Makes the server at the other end of ``link`` update its part of one optimizer's parameters."""

    def __init__(
        self, beside: ServerShard, index: int, spec: bytes, link: Link, context: Context, check: Callable[[], None]
    ) -> None:
        super().__init__(beside.spec, beside.memory, beside.published_as, beside.stepper, beside.applier)
        rank = context.rank
        self._index, self._link, self._run_state, self._rank, self._check = index, link, context.run_state, rank, check
        self._range = whole(self.spec, [rank])
        self._parts = server_ranges.parts_of(rank, self.spec.servers, self.spec.parts)
        self._asked_step = 0  # the last synchronous step requested from the server
        self._asked = [0] * self.spec.parts  # by part of the parameters: the last asynchronous step requested
        self._loads = -1
        self._wanted = 0
        with self._kept():
            link.send(server_ranges.Attach(index, spec, context.job.codec))

    @property
    def is_busy(self) -> bool:
        """True while the server has not completed a request."""
        memory = self.memory
        return (
            memory.stepped[self.spec.workers + self._rank] < self._asked_step
            or memory.fetched[1 + self._rank] < self._wanted
            or any(memory.applied[part] < number for part, number in enumerate(self._asked))
        )

    # --- called by the parameter server's main loop ---

    def last_step(self, member: int) -> int:
        return max(self.memory.stepped[member], self._asked_step)

    def applied(self, part: int) -> int:
        return max(self.memory.applied[part], self._asked[part])

    def owes_first(self) -> bool:
        """True if the server must get a loaded checkpoint, or send its values, before the next step."""
        self._check()
        if self._run_state.published < self.published_as:
            return False
        return self.memory.loads[0] > self._loads or self.memory.fetched[0] > self._wanted

    def pay(self) -> None:
        with self._kept():
            if self.memory.loads[0] > self._loads:
                self._loads = self.memory.loads[0]
                send_parameters(self._link, self._index, self.memory, self.spec.table, self._range)
                send_state(self._link, self._index, self.memory, self._range)
                # Waits until the server has received the parameters, since a later fetch overwrites ``self.memory``.
                self._link.flush()
                self._link.send(server_ranges.SetValues(self._index, self._loads))
            if self.memory.fetched[0] > self._wanted:
                self._wanted = self.memory.fetched[0]
                self._link.send(server_ranges.Fetch(self._index, self._wanted))

    def serve_round(self, run_state: RunState, number: int, contributors: tuple[int, ...], rank: int) -> None:
        slots = self.memory.slots
        sources, settings = sources_of(slots, number, contributors), slots[contributors[0]].settings
        self._asked_step = number
        self._ask(server_ranges.SyncStep, ApplyStep(number, self.memory.loads[0], sources, settings))

    def apply(self, run_state: RunState, part: int, entry: Entry, rank: int) -> None:
        slots, pushed = self.memory.slots, self.memory.pushed
        steps = entry.members if entry.kind == STEP else ()
        members = [(w, pushed[w], slots[w].weight(pushed[w]), bytes(slots[w].mask)) for w in steps]
        settings = slots[steps[0]].settings if steps else b""
        workers = list(dict.fromkeys((entry.by, *entry.members)))
        self._asked[part] = entry.number
        self._ask(server_ranges.Apply, part, entry.number, entry.staleness, members, workers, settings)

    def _ask(self, what: Any, *values: Any) -> None:
        if self.owes_first():
            self.pay()
        with self._kept():
            self._link.send(what(self._index, *values))

    @contextmanager
    def _kept(self) -> Iterator[None]:
        """Context manager: if sending fails, raises the server's error, or ServerLost."""
        try:
            yield
        except LinkEnded as ended:
            self._check()
            raise _lost(self._rank, str(ended)) from None

    # --- called by the link's thread ---

    def done(self, what: server_ranges.Stepped | server_ranges.Applied | server_ranges.Fetched) -> None:
        """Publishes in shared memory what the server has finished. Raises InvalidMessage if that was not requested."""
        memory, member = self.memory, self.spec.workers + self._rank
        match what:
            case server_ranges.Stepped(number=number) if memory.stepped[member] < number <= self._asked_step:
                memory.stepped[member] = number
            case server_ranges.Applied(part=part, number=number) if (
                self.spec.parts and part in self._parts and memory.applied[part] < number <= self._asked[part]
            ):
                memory.applied[part] = number
            case server_ranges.Fetched(number=number) if memory.fetched[1 + self._rank] < number <= self._wanted:
                memory.tell_word(memory.fetched, 1 + self._rank, number)
            case _:
                raise InvalidMessage(f"the server sent {what} without being asked")
        self._run_state.notify(member)
