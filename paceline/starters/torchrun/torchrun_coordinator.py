"""Starts the run's coordinator under torchrun, in rank 0, and lets the other ranks find it through torch's store.

The coordinator is a process with a session of its own, so it outlives rank 0, and a restarted rank 0 finds it again.
The set of workers is fixed when the coordinator starts: all ranks, or with ``--server-hosts own`` all ranks on hosts
without servers.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import msgspec

from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileSnapshot, take_snapshot
from paceline.errors import HostError, PacelineError
from paceline.events import RunInfo
from paceline.hosts.links.proxy_endpoints import WAITS
from paceline.network.advertised_address import own_address
from paceline.network.job_key import FILE_VARIABLE, new_job_key
from paceline.paces import Pace
from paceline.protocol import messages
from paceline.starters.coordinator_address import start_process
from paceline.starters.torchrun import rendezvous
from paceline.starters.torchrun.torchrun_node import CopiesAddress
from paceline.system.map_via_proc import this_host

_ALIVE_S = 5.0  # a running coordinator on another host answers within this time
_PROXY_S = 2.0  # a new proxy process needs at most this long until it listens
_SAYS_WHY = "the output of rank 0 has the reason"
_KILLED = 1  # the exit code if the coordinator has not recorded one
_MODULE = "paceline.cli.coordinator_process"
STARTED = "started"  # the coordinator prints this word, then the path of the run's directory
COPIES = "copies"  # on several hosts, the coordinator first prints this word, then its address for checkpoint copies
FETCHING = "fetching"  # the coordinator prints this word while a checkpoint arrives from another host


@dataclass(frozen=True)
class CoordinatorOrder:
    """Tells the new coordinator process what to run."""

    script: str
    args: list[str]
    hosts: list[int]  # the number of processes on each host; the coordinator's host is the first
    options: dict[str, Any]  # the arguments of ``paceline.init``
    restarts: bool  # True if processes that have died will be started again
    host: str  # the address where proxies listen, unless ``options`` has another one
    job: str
    starter: int
    report: int  # file descriptor on which the coordinator and its proxies report that they are ready
    files: FileSnapshot = field(default_factory=FileSnapshot)  # rank 0's files, without contents


class TorchrunCoordinator(msgspec.Struct, frozen=True, kw_only=True):
    """Where the coordinator runs, and how ranks reach it. Rank 0 publishes this in torch's store. With ``--layout``,
    each worker is ``stages`` consecutive ranks, and cuts each batch into ``parts`` micro-batches."""

    # The coordinator reports the following fields to rank 0.
    job: str = ""
    host: str = ""  # the address where proxies listen
    ports: list[int] = []  # by rank of a worker: the port of its proxy
    server_ports: list[int] = []  # the ports of the servers' proxies; 0 for a server on the coordinator's host
    without_workers: int = 0  # how many hosts have only servers; the coordinator's host is the first
    stages: int = 1
    parts: int = 1
    node: str = ""  # identifies the coordinator's host, see ``this_host``
    pid: int = 0
    # Rank 0 adds the following fields before it publishes the coordinator's address.
    number: int = 1  # 1 for the first coordinator that these ranks have started, then 2, and so on
    key_file: str = ""  # the file with the job key, if the run is on one host and has created a key
    failure: messages.Failed | None = None  # the error if the coordinator could not start
    directory: str = ""  # the run's directory
    hosts: list[str] = []  # each rank's host when the coordinator was started
    files: FileSnapshot = FileSnapshot()  # rank 0's files when the coordinator was started, without contents

    @property
    def server_hosts(self) -> list[str]:
        return list(dict.fromkeys(self.hosts))[: self.without_workers]

    @property
    def workers(self) -> list[int]:
        apart = self.server_hosts
        return [rank for rank, host in enumerate(self.hosts) if host not in apart][:: self.stages]

    @property
    def servers(self) -> dict[int, int]:
        """Maps ranks to server numbers, for servers on other hosts than the coordinator's. If a host has more ranks
        than servers, its first ranks are the servers."""
        found: dict[int, int] = {}
        for place, host in enumerate(self.server_hosts[1:], 1):
            ranks = [rank for rank, there in enumerate(self.hosts) if there == host]
            found |= zip(ranks, range(place, len(self.server_ports), self.without_workers), strict=False)
        return found

    @property
    def exit_code(self) -> int | None:
        """The run's exit code, or None while it runs. Works only on the coordinator's host."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode((Path(self.directory) / "run.json").read_bytes(), type=RunInfo).exit_code
        return None

    @property
    def runs_here(self) -> bool:
        with contextlib.suppress(OSError):
            named = _MODULE.encode() in Path(f"/proc/{self.pid}/cmdline").read_bytes()
            return named and self.node == this_host()
        return False

    @property
    def lives(self) -> bool:
        """True if this coordinator is still running.

        Also True after a successful run if the coordinator's host has no workers. The ranks on that host must then exit
        instead of starting another run.
        """
        if self.failure is not None:
            return False
        if self.node != this_host():
            return self._answers()
        return self.runs_here or (self.without_workers > 0 and self.exit_code == 0)

    def _answers(self) -> bool:
        """True if a proxy listens on the coordinator's host. Tries for _PROXY_S, since a new proxy may still be
        starting."""
        until_s = time.monotonic() + _PROXY_S
        while True:
            for port in self.ports:
                try:
                    socket.create_connection((self.host, port), _ALIVE_S).close()
                except ConnectionRefusedError:
                    continue
                except OSError:  # the host is down or cannot be reached
                    return False
                return True
            if time.monotonic() > until_s:
                return False
            time.sleep(rendezvous.LOOK_S)

    def interrupt(self) -> None:
        if self.runs_here:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGINT)

    def wait(self) -> int:
        """Waits until the run has ended, and returns its exit code. On other hosts than the coordinator's, returns 0 at
        once: there the worker's proxy has reported how the run ended."""
        if self.node != this_host():
            return 0
        try:
            code: int | None = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:  # another process has started the coordinator
            while self.runs_here:
                time.sleep(rendezvous.LOOK_S)
            code = self.exit_code
        if self.key_file:
            shutil.rmtree(Path(self.key_file).parent, ignore_errors=True)
        return _KILLED if code is None else code


@dataclass(frozen=True)
class TorchrunRank:
    """What torchrun's environment variables say about this process."""

    rank: int
    world: int
    is_one_host: bool
    master: str
    run: str
    restarts: bool  # True if this process may be started again when it dies

    @staticmethod
    def read(environment: Mapping[str, str]) -> TorchrunRank:
        names = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
        missing = [name for name in names if not environment.get(name)]
        if missing:
            verb = "is" if len(missing) == 1 else "are"
            raise HostError(
                f"WORLD_SIZE is {environment.get('WORLD_SIZE')}, but {', '.join(missing)} {verb} not set",
                why="torchrun sets RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT; here only some of them are set",
                fix="torchrun --nproc-per-node 4 SCRIPT; or: paceline run --workers 4 SCRIPT",
            )
        # without torchrun, assume that the user may restart ranks
        by_torchrun = "TORCHELASTIC_RESTART_COUNT" in environment
        return TorchrunRank(
            int(environment["RANK"]),
            int(environment["WORLD_SIZE"]),
            environment.get("LOCAL_WORLD_SIZE") == environment["WORLD_SIZE"],
            environment["MASTER_ADDR"],
            environment.get("TORCHELASTIC_RUN_ID", ""),
            not by_torchrun or int(environment.get("TORCHELASTIC_MAX_RESTARTS") or 0) > 0,
        )


# --- rank 0 publishes the coordinator's address or failure ---


def publish(store: Any, coordinator: TorchrunCoordinator) -> None:
    store.set("coordinator", msgspec.json.encode(coordinator))


def tell_failure(store: Any, rank: TorchrunRank, error: PacelineError) -> None:
    """Tells the other ranks why rank 0 could not start the coordinator. Waits up to TELL_S until they have read it,
    since the store may end with this process."""
    number = next_number(store)
    publish(store, TorchrunCoordinator(number=number, failure=messages.Failed.of(error)))
    until_s = time.monotonic() + rendezvous.TELL_S
    while time.monotonic() < until_s and not store.check([_came(number, other) for other in range(1, rank.world)]):
        time.sleep(rendezvous.LOOK_S)


def next_number(store: Any) -> int:
    newest = find(store)
    return 1 if newest is None else newest.number + 1


def find(store: Any) -> TorchrunCoordinator | None:
    """Returns the newest coordinator, which may have ended; None if there was none."""
    return (
        msgspec.json.decode(store.get("coordinator"), type=TorchrunCoordinator)
        if store.check(["coordinator"])
        else None
    )


def _came(coordinator: int, rank: int) -> str:
    return f"coordinator/{coordinator}/came/{rank}"


def _copies(coordinator: int) -> str:
    return f"coordinator/{coordinator}/copies"


# --- ranks find the coordinator ---


def count(store: Any, coordinator: int, rank: int) -> int:
    """Registers this process with a coordinator, and returns how many processes of this rank came before.

    Call this once per process.
    """
    return int(store.add(_came(coordinator, rank), 1)) - 1


def await_coordinator(
    store: Any,
    rank: int,
    own: rendezvous.RankReport,
    patience_s: float = rendezvous.COME_S,
    *,
    take_part: Callable[[CopiesAddress], None] = lambda address: None,
) -> tuple[TorchrunCoordinator, int]:
    """Waits until a coordinator runs. Called by all ranks but 0.

    Returns the coordinator, and how many earlier processes of this rank have found it. Raises HostError, or the error
    that rank 0 has published.

    If the published coordinator has ended, or this rank has read its failure before, rank 0 is about to start the next
    coordinator. torchrun's restart count does not show this, since each host counts for itself.

    ``take_part`` is called once per coordinator, with its address for checkpoint copies. The time in which the
    coordinator fetches a checkpoint does not count against ``patience_s``.
    """
    answered = before = 0  # ``answered``: number of the coordinator for which this rank has reported
    newest, told, began_s = -1, False, time.monotonic()
    joined, fetched = set[int](), 0

    def look_for_copies(number: int) -> None:
        if number not in joined and store.check([_copies(number)]):
            joined.add(number)
            take_part(msgspec.json.decode(store.get(_copies(number)), type=CopiesAddress))

    while True:
        try:
            found = find(store)
            if (number := 0 if found is None else found.number) != newest:
                newest, before = number, count(store, number, rank)
            if found is not None and _is_for(rank, found, before, is_new=newest == answered):
                look_for_copies(found.number)
                return found, before
            if answered <= newest:
                answered = newest + 1
                rendezvous.answer(store, answered, rank, own)
            look_for_copies(answered)
            if fetched != (fetched := store.add(FETCHING, 0)):
                began_s = time.monotonic()
        except RuntimeError:  # torch raises it if the process that served the store has ended
            raise HostError("rank 0 ended before it started the run", why=_SAYS_WHY) from None
        if found is not None and not told:
            told = True
            sys.stderr.write("paceline: the previous run has ended; waiting for rank 0 to start the next one\n")
        if time.monotonic() - began_s > patience_s:
            raise HostError(f"rank 0 did not start the run within {patience_s:g} s", why=_SAYS_WHY)
        time.sleep(rendezvous.LOOK_S)


def _is_for(rank: int, coordinator: TorchrunCoordinator, before: int, *, is_new: bool) -> bool:
    """True if this rank must connect to this coordinator; False if the rank must wait for the next one. ``before``: how
    many earlier processes of the rank have found this coordinator. ``is_new``: the coordinator was started after this
    process had reported to rank 0. Raises the error that rank 0 has published."""
    if coordinator.failure is not None:
        if not before:
            raise coordinator.failure.as_error()
        return False
    if before and rank in coordinator.servers:
        return False  # the run is ending: this rank was a server, and its part of the parameters is lost
    return is_new or coordinator.lives


# --- rank 0 starts the coordinator ---


def start(
    rank: TorchrunRank,
    own: rendezvous.RankReport,
    options: Mapping[str, Any],
    store: Any,
    *,
    insecure: bool,
    has_key: bool,
) -> TorchrunCoordinator:
    """Waits for all ranks, starts the coordinator, and publishes its address. Before it raises HostError or
    ConfigError, it tells the other ranks why."""
    number, hosts = next_number(store), [own.host] * rank.world
    try:
        if not rank.is_one_host:
            hosts = rendezvous.gather(store, number, rank.world, own)
    except PacelineError as error:
        tell_failure(store, rank, error)
        raise
    try:
        coordinator = _start_process(rank, hosts, options, store, insecure=insecure, has_key=has_key)
    except PacelineError as error:
        tell_failure(store, rank, HostError(f"rank 0 could not start the run: {error.what}", why=_SAYS_WHY))
        raise
    publish(store, coordinator)
    return coordinator


def _start_process(
    rank: TorchrunRank, hosts: list[str], options: Mapping[str, Any], store: Any, *, insecure: bool, has_key: bool
) -> TorchrunCoordinator:
    number = next_number(store)
    environment = {name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")}
    key_file = ""
    if not insecure and not has_key:
        # All ranks are on this host. Only this user can read the key file. Torch's store answers anyone, so it gets
        # only the file's name.
        environment[FILE_VARIABLE] = key_file = str(Path(tempfile.mkdtemp(prefix="paceline-")) / "job.key")
        new_job_key(key_file)
    readable, writable = os.pipe()
    order = CoordinatorOrder(
        script=str(Path(sys.argv[0]).resolve()),
        args=sys.argv[1:],
        hosts=list(Counter(hosts).values()),  # the number of ranks on each host
        options={name: str(value) if isinstance(value, Pace | Path) else value for name, value in options.items()},
        restarts=rank.restarts,
        host="127.0.0.1" if rank.is_one_host else _address(rank.master),
        job=os.urandom(8).hex(),
        starter=os.getpid(),
        report=writable,
        files=own_files(),
    )
    # A new session, so that signals to the ranks' process group do not reach the coordinator.
    process = start_process(_MODULE, order, pass_fds=(writable,), env=environment, start_new_session=True)
    os.close(writable)

    def pass_on(word: str, text: str) -> None:
        if word == FETCHING:
            store.add(FETCHING, 1)
            return
        firsts = [hosts.index(host) for host in dict.fromkeys(hosts)][1:]
        address = msgspec.structs.replace(msgspec.json.decode(text, type=CopiesAddress), ranks=firsts)
        store.set(_copies(number), msgspec.json.encode(address))

    found = _read_report(process, readable, pass_on)
    process.returncode = 0  # so that Popen does not wait for the process: ``TorchrunCoordinator.wait`` does
    return msgspec.structs.replace(found, number=number, key_file=key_file, hosts=hosts, files=order.files)


@cache
def own_files() -> FileSnapshot:
    """Returns the hashes of this process's script, modules and small files, as they were at the first call."""
    return take_snapshot(Script(Path(sys.argv[0]).resolve(), tuple(sys.argv[1:]))).without_contents()


def _read_report(
    process: subprocess.Popen[bytes], readable: int, pass_on: Callable[[str, str], None]
) -> TorchrunCoordinator:
    """Waits until all proxies listen. Raises HostError if the coordinator has ended before. ``pass_on`` gets the first
    word and the rest of each line that is meant for the other ranks."""
    directory = ""
    with os.fdopen(readable) as lines:
        while (first := lines.readline()).startswith((COPIES, FETCHING)):
            pass_on(*first.split(" ", 1))
        found = msgspec.json.decode(first, type=TorchrunCoordinator) if first else TorchrunCoordinator()
        missing = {str(rank) for rank in range(len(found.ports))}
        missing |= {f"s{server}" for server, port in enumerate(found.server_ports) if port}
        while not directory or missing:
            line = lines.readline()
            if not line:
                code = process.wait()
                raise HostError(f"the run's coordinator ended with exit code {code}", why="see its error above")
            who, _, what = line.strip().partition(" ")
            if who == STARTED:
                directory = what
            elif what == WAITS:
                missing.discard(who)
    return msgspec.structs.replace(found, directory=directory)


def _address(master: str) -> str:
    """Resolves MASTER_ADDR to an address of this host, on which rank 0 runs. Raises HostError."""
    try:
        address = str(socket.getaddrinfo(master, None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError as error:
        raise HostError(
            f"MASTER_ADDR is {master}, which is not the address of a machine: {error.strerror}",
            fix="torchrun --master-addr ADDRESS, with an address of the machine of rank 0",
        ) from None
    if address != master and ip_address(address).is_loopback:
        address = own_address(None).address  # on many hosts the host's own name resolves to a loopback address
    if ip_address(address).is_loopback:
        raise HostError(
            f"MASTER_ADDR is {master}, which is {address} here: other machines cannot reach it",
            fix="torchrun --master-addr ADDRESS, with an address of this machine that `ip addr` shows",
        )
    return address
