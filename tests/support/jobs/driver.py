"""Workers and servers of one job as threads of this process: real board, real slots, real coordinator.

Everything but the fork is what runs in production, and a job takes milliseconds, so that hypothesis can
try many.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from torch.distributed import HashStore

from paceline.config import Job
from paceline.core.exchange.parameter_server import serve
from paceline.core.exchange.process_group_optimizer import ProcessGroupOptimizer
from paceline.core.memory.channel import Channel, Closed
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import Aborted, RunState
from paceline.core.process.context import Context
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.worker import Worker
from paceline.extensions.columns.party_endpoints import PartyEndpoint, endpoints_in, with_parties
from paceline.hosts.allreduce.bucket_publisher import GradientsAhead
from paceline.hosts.allreduce.multi_host_push import MultiHostPusher
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.hosts.proxy.remote_worker_proxy import run_proxy
from paceline.hosts.remote.remote_worker import RemoteWorker
from paceline.hosts.servers import remote_server_proxy
from paceline.hosts.servers.remote_server import RemoteServer, Stopped
from paceline.network.job_key import JobKey
from paceline.network.listener import hold
from paceline.paces import Sync
from paceline.protocol import messages
from paceline.protocol.coordinator import Coordinator
from paceline.protocol.effects import Abort, Allocate, MessageReceived, StopServers
from paceline.protocol.hosts.server_ranges import is_elsewhere
from paceline.run.session import Run
from paceline.starters.remote_process import meet
from paceline.system import segment
from paceline.system.map_via_proc import this_host
from paceline.system.system_calls import libc
from tests.support.jobs.random_numbers import take_turns
from tests.support.patience import patience


class Failed(Exception):
    """The job was aborted; ``failure`` is what the coordinator was told."""

    def __init__(self, failure: messages.Failed) -> None:
        super().__init__(failure.what)
        self.failure = failure


ELSEWHERE = bool(os.environ.get("ELSEWHERE"))  # set by `make elsewhere`: workers are remote by default
_KEY = JobKey(bytes(range(32)))
_proxied: WeakKeyDictionary[Worker, LocalRuntime] = WeakKeyDictionary()
take_turns()


@contextmanager
def without_collections() -> Iterator[None]:
    """Collects no garbage within the block. torch 2.13 holds a lock while it makes the tensor of its random numbers. A
    collection there can let another thread run that waits for the same lock with the interpreter's: both wait forever.
    Workers that are processes have no such threads."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextmanager
def _on_one_core() -> Iterator[None]:
    """Keeps the threads that start within the block on the current core. They share the GIL anyway, and handing it to
    another core makes a job a third more expensive. Workers that are processes are tested on all cores."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {libc().sched_getcpu()})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def local_runtime(run: Run) -> LocalRuntime:
    """Returns the seat that uses the run's shared memory: the worker's own, or that in its proxy."""
    assert run.worker is not None
    runtime = run.worker.runtime
    return runtime if isinstance(runtime, LocalRuntime) else _proxied[run.worker]


@without_collections()
@_on_one_core()
def run_job(
    body: Callable[[Run], Any],
    *,
    workers: int = 2,
    servers: int = 0,
    elsewhere: bool = ELSEWHERE,
    hosts: Sequence[str] = (),
    parties: Mapping[str, Callable[[PartyEndpoint], None]] | None = None,
    **options: Any,
) -> list[Any]:
    """What ``body(run)`` returned in each worker, by rank. Raises what a worker raised first, or Failed.

    ``elsewhere``: each worker is a stub with a proxy, over a link; ``hosts``: on the host of that name, "" is the
    coordinator's. Of two hosts with a worker each that of the coordinator is one itself, as in a run. ``parties``: by
    name, what each does in a thread of its own, until the workers have left.
    """
    elsewhere = elsewhere and not parties  # parties need a run on one machine
    options.setdefault("check_first_step", "off")  # a thread cannot be forked
    job = Job(name="test", workers=workers, servers=servers, apart=",".join(parties or ()) or None, **options)
    run_state_fd = RunState.create(workers, servers, places=(job.places, job.server_places))
    run_state = RunState(segment.attach(run_state_fd))
    events: list[tuple[str, int, Any]] = []
    arrived = threading.Condition()
    channels: dict[tuple[str, int], Channel] = {}
    results: dict[int, Any] = {}
    notes = HashStore()
    opened = ExitStack()
    roles = with_parties(job, opened)
    directory = Path(tempfile.mkdtemp())
    errors: list[BaseException] = []
    local_runs: list[Run] = []
    # Workers that come when the run is over are ended by what started them. Threads cannot be ended: so here no script
    # begins before all workers have come.
    all_came = threading.Barrier(workers)

    def put(role: str, rank: int, event: Any) -> None:
        with arrived:
            events.append((role, rank, event))
            arrived.notify()

    def listen(role: str, rank: int) -> None:
        channel = channels[role, rank]
        try:
            while True:
                put(role, rank, channel.receive()[0])
        except Closed:
            put(role, rank, None)

    def live(role: str, rank: int, channel: Channel) -> None:
        run_state = RunState(segment.attach(run_state_fd))
        context = Context(
            job, role, rank, directory, channel, run_state, Lock(run_state_fd, run_state.journal), roles=roles
        )
        try:
            if role == "server" and is_elsewhere(rank, job.server_hosts):
                _serve_elsewhere(context)
            elif role == "server":
                remote_server_proxy.serve_several_hosts(context) if elsewhere else serve(context)
            elif elsewhere and not _is_guest(job, rank, hosts):
                around = Topology([name or this_host() for name in hosts], notes)
                results[rank] = _live_elsewhere(context, body, around, all_came)
            else:
                all_came.wait()
                if elsewhere:
                    context = replace(
                        context, pushing=GradientsAhead if isinstance(job.pace, Sync) else MultiHostPusher
                    )
                run = Run(context)
                local_runs.append(run)
                results[rank] = body(run)
                assert run.worker is not None
                run.worker.finish()
        except Aborted:
            pass
        except BaseException as error:  # noqa: BLE001  the outermost line of a thread that stands for a process
            errors.append(error)
            run_state.set_abort()
            all_came.abort()
        finally:
            channel.close()

    threads = []
    for role, count in (("server", servers), ("worker", workers)):
        for rank in range(count):
            mine, its = Channel.pair()
            channels[role, rank] = mine
            threads.append(threading.Thread(target=listen, args=(role, rank), daemon=True))
            threads.append(threading.Thread(target=live, args=(role, rank, its), daemon=True))
    threads += [
        threading.Thread(target=(parties or {})[endpoint.name], args=(endpoint,), daemon=True)
        for endpoint in endpoints_in(roles)
    ]
    for thread in threads:
        thread.start()

    coordinator = Coordinator(workers, servers)
    failure: messages.Failed | None = None
    alive = workers + servers
    while alive:
        with arrived:
            if not arrived.wait_for(lambda: events, timeout=patience(60)):
                faulthandler.dump_traceback(sys.__stderr__)  # where each of its threads stands
                run_state.set_abort()  # what is left of it would be in the way of the tests that follow
                raise AssertionError("the job hangs")
            role, rank, message = events.pop(0)
        if message is None:
            alive -= 1
            effects = coordinator.handle(messages.Exited(role, rank, 0, 0)) if not errors else []
        else:
            effects = coordinator.handle(MessageReceived(role, rank, message))
        for effect in effects:
            match effect:
                case Allocate(request=request, servers=to_servers):
                    _give(channels, request, to_servers)
                case Abort(failure=said):
                    failure = said
                    run_state.set_abort()
                    _say_stop(channels, said.what)
                case StopServers():
                    _say_stop(channels, "done")
                    run_state.wake_all()  # as the launcher does: servers sleep, and would look half a second later
        if errors:
            _say_stop(channels, "failed")
    for thread in threads:
        thread.join(timeout=10)
    for channel in channels.values():
        channel.close()
    for run in local_runs:
        _close_groups(run)
    opened.close()
    os.close(run_state_fd)
    shutil.rmtree(directory)
    if errors:
        raise errors[0]
    if failure is not None:
        raise Failed(failure)
    return [results[rank] for rank in range(workers)]


def _close_groups(run: Run) -> None:
    """Ends the threads of the worker's process groups, as the end of its process would."""
    for dist_optimizer in local_runtime(run).dist_optimizers:
        if isinstance(dist_optimizer, ProcessGroupOptimizer) and hasattr(dist_optimizer, "rounds"):
            dist_optimizer.rounds._groups.drop()
            dist_optimizer.rounds._groups._device = None


def _is_guest(job: Job, rank: int, hosts: Sequence[str]) -> bool:
    """Would its process take its proxy's place? Only this one does so here: threads that share a host try the stub."""
    return job.codec == "none" and len(hosts) == 2 and hosts[rank] == "" and hosts[1 - rank] != ""


def _live_elsewhere(context: Context, body: Callable[[Run], Any], around: Topology, all_came: threading.Barrier) -> Any:
    """The proxy in a thread of its own, and its worker here."""
    readable, writable = os.pipe()
    held = hold("127.0.0.1")
    ports = [held.getsockname()[1]] * (context.rank + 1)
    raised: list[BaseException] = []
    made: list[LocalRuntime] = []
    endpoint = ProxyEndpoints("127.0.0.1", ports, "job", os.getpid(), insecure=False)

    def stand() -> None:
        try:
            run_proxy(context, endpoint, writable, _KEY, made.append)
        except BaseException as error:  # noqa: BLE001  the outermost line of a thread that stands for a process
            raised.append(error)
            context.run_state.set_abort()
        finally:
            os.close(writable)

    proxy = threading.Thread(target=stand, daemon=True)
    proxy.start()
    with os.fdopen(readable) as lines:
        lines.readline()
    with held:
        worker = meet(context.rank, 0, "job", ("127.0.0.1", ports[-1]), _KEY, around)
    assert isinstance(worker, RemoteWorker)  # a thread takes no process's place
    (_proxied[worker.worker],) = made
    run = Run(None, worker.worker)
    try:
        all_came.wait()
        result = body(run)
        worker.finish()
    except SystemExit as end_:
        raise (raised[0] if raised else Aborted(str(end_))) from None
    except BaseException:
        context.run_state.set_abort()
        raise
    finally:  # as the end of its process would
        worker.abandon()
        worker._line.link.end("the worker's thread has ended")
    proxy.join(timeout=10)
    return result


def _serve_elsewhere(context: Context) -> None:
    """The proxy here, and its server in a thread of its own."""
    readable, writable = os.pipe()
    held = hold("127.0.0.1")
    ports = [held.getsockname()[1]] * (context.rank + 1)
    raised: list[BaseException] = []

    def be() -> None:
        with os.fdopen(readable) as lines:
            lines.readline()
        try:
            RemoteServer(context.rank, "job", ("127.0.0.1", ports[-1]), _KEY).serve()
        except Stopped:
            pass
        except BaseException as error:  # noqa: BLE001  the outermost line of a thread that stands for a process
            raised.append(error)

    server = threading.Thread(target=be, daemon=True)
    server.start()
    endpoint = ProxyEndpoints("127.0.0.1", [], "job", os.getpid(), insecure=False, server_ports=ports)
    try:
        remote_server_proxy.run_proxy(context, endpoint, writable, _KEY)
    finally:
        os.close(writable)
        held.close()
        server.join(timeout=10)
    if raised:
        raise raised[0]


def _give(channels: dict[tuple[str, int], Channel], request: messages.Wrap, servers: bool) -> None:
    fd = segment.create(request.what, request.size_bytes)
    memory = messages.Memory(request.number, request.size_bytes, request.kind, request.spec)
    for (role, _), channel in channels.items():
        if role == "worker" or servers:
            channel.send(memory, (fd,))
    os.close(fd)


def _say_stop(channels: dict[tuple[str, int], Channel], reason: str) -> None:
    for channel in channels.values():
        try:
            channel.send(messages.Stop(reason))
        except (Closed, OSError):
            continue
