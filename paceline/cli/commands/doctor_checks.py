"""Checks whether this machine can train, and measures the network to another machine, for ``paceline doctor``."""

from __future__ import annotations

import os
import platform
import queue
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from paceline import __version__
from paceline.cli.terminal.formatting import plural
from paceline.core.memory.atomics import ordered
from paceline.errors import HostError, PacelineError
from paceline.network import advertised_address
from paceline.network.connect import connect
from paceline.network.job_key import FILE_VARIABLE, job_key
from paceline.network.link import Link, LinkClosed, LinkEnded, LinkSettings, PeerConnected, Received
from paceline.network.listener import listening
from paceline.network.tls import Credentials
from paceline.protocol.hosts.link_session import Peer
from paceline.system import machine_limits, segment

OK, ADVICE, TROUBLE = "ok", "advice", "trouble"
_JOB = "doctor"
_PIECE_BYTES = 2**20
_PIECES = 64  # number of 1 MiB messages sent in each direction to measure the bandwidth
_PINGS = 100
_FAST_MB_S = 60.0  # below this bandwidth in MB/s (about 0.5 Gbit/s), users are advised to compress gradients
_GRADIENTS_MB = 40.0  # gradient size in MB that the bandwidth advice assumes: 10 million float32 parameters
_ANSWER_S = 30.0
_BATCHES_BYTES = 10**9  # size of /dev/shm that is enough for most DataLoaders


class Probe(msgspec.Struct, frozen=True, tag_field="t", tag=1, array_like=True):
    """The request that ``paceline doctor --peer`` sends to measure the network. The other machine replies with one
    empty ProbeAnswer, followed by ``pieces`` ProbeAnswers of 1 MiB each."""

    pieces: int = 0


class ProbeAnswer(msgspec.Struct, frozen=True, tag_field="t", tag=2, array_like=True):
    """A message of ``doctor --listen``, the reply to a Probe. ``version``: the version of paceline that sent it."""

    version: str


@dataclass(frozen=True)
class CheckResult:
    what: str
    told: str
    state: str = OK
    fix: str = ""


def examine(
    environment: Mapping[str, str], directory: Path, port: int = 0, interface: str | None = None
) -> list[CheckResult]:
    """Returns the results of all checks of this machine. Takes about two seconds, mostly to import torch."""
    checks: dict[str, Callable[[], tuple[str, str]]] = {
        "versions": _versions,
        "optimizers": _optimizers,
        "cores": _cores,
        "memory": _memory,
        "shared memory": _shared_memory,
        "files": _files,
        "accelerators": _accelerators,
        "address": lambda: _address(interface),
        "port": lambda: _port(port),
        "clock": _clock,
        "disk": lambda: _disk(directory),
        "job key": lambda: _key(environment),
    }
    return [_checked(what, check) for what, check in checks.items()]


def _checked(what: str, check: Callable[[], tuple[str, str]]) -> CheckResult:
    """Runs one check. ``check`` returns (finding, advice), where the advice is "" if all is well. If it raises
    PacelineError, the result says that this machine cannot train."""
    try:
        told, fix = check()
    except PacelineError as error:
        return CheckResult(what, error.what, TROUBLE, error.fix)
    return CheckResult(what, told, ADVICE if fix else OK, fix)


def _versions() -> tuple[str, str]:
    found = {"paceline": __version__, "Python": platform.python_version()}
    found |= {name: _version(name) for name in ("torch", "numpy", "msgspec", "cryptography")}
    told = ", ".join(f"{name} {version}" for name, version in found.items())
    if missing := [name for name, version in found.items() if version == "missing"]:
        raise HostError(told, fix=f"pip install {' '.join(missing)}")
    if platform.system() != "Linux":
        raise HostError(f"{told}, {platform.system()}", fix="use Linux: several workers need it")
    return told, ""


def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "missing"


def _optimizers() -> tuple[str, str]:
    from paceline.core.params import compiled
    from paceline.hosts.codecs import integers

    if integers.native is not None and compiled.native is not None:
        return "compiled (Adam, SGD, sparse rows)", ""
    fix = "apt-get install gcc libc6-dev; then, in paceline's source folder: pip install --force-reinstall ."
    return "not compiled: Adam steps take up to 1.5 times as long, sparse rows several times as long", fix


def _cores() -> tuple[str, str]:
    mine, load = machine_limits.usable_cores(), os.getloadavg()[0]
    told = f"{mine} of {os.cpu_count()} usable, load {load:.1f}"
    return (f"{told}: busy, runs will be slow", "stop other programs; top shows them") if load > mine else (told, "")


def _memory() -> tuple[str, str]:
    free = machine_limits.available_bytes()
    fix = "use few workers: each needs about 0.3 GB, and memory for its model" if free < 10**9 else ""
    return f"{free / 1e9:.1f} GB free", fix


def _shared_memory() -> tuple[str, str]:
    os.close(segment.create("doctor", 2**20))
    ordered(memoryview(bytearray(8)).cast("Q"))  # on ARM, raises HostError if paceline's C code was not compiled
    with suppress(OSError):
        files = os.statvfs("/dev/shm")  # a DataLoader's processes send batches through /dev/shm
        if (size := files.f_blocks * files.f_frsize) < _BATCHES_BYTES:
            told = f'/dev/shm has only {size / 1e6:.0f} MB: DataLoader(num_workers=...) may fail with "Bus error"'
            return told, "docker run --shm-size 8g; in Kubernetes an emptyDir of memory"
    return "works", ""


def _files() -> tuple[str, str]:
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return f"a process may open {soft} files (limit {hard})", "ulimit -n 4096" if soft < 1024 else ""


def _accelerators() -> tuple[str, str]:
    import torch

    from paceline.core.exchange.process_groups import choose_way

    names = [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]
    if names:
        way = choose_way(len(names), len(names))
        told = f"by {way.groups}" if way.groups else f"in shared memory ({way.reason})"
        if way.groups == "nccl":
            told += f" with at most {plural(len(names), 'worker')}, in shared memory with more"
        return f"{', '.join(names)}; --pace sync averages gradients {told}", ""
    if Path("/dev/nvidiactl").exists():
        fix = "install torch with CUDA, or a matching driver; python -m torch.utils.collect_env shows both"
        return f"torch {torch.__version__} does not see this machine's GPU", fix
    return f"none; the CPU has {torch.backends.cpu.get_cpu_capability()}", ""


def _address(interface: str | None) -> tuple[str, str]:
    try:
        route = advertised_address.default_route(Path("/proc/net/route").read_text())
    except OSError:
        route = None
    found = advertised_address.advertised(advertised_address.of_this_machine(), interface, route)
    told = f"{found.address} on {found.interface}"
    if found.interface != "lo":
        return told, ""
    fix = "to train on several machines, connect this one to a network, or choose one with --interface"
    return f"{told}, which only this machine can reach", fix


def _port(port: int) -> tuple[str, str]:
    with listening("", port) as sock:
        return f"{sock.getsockname()[1]} is free", ""


def _clock() -> tuple[str, str]:
    now = datetime.now(UTC)
    told = f"{now:%Y-%m-%d %H:%M:%S} UTC"
    if not 2025 <= now.year < 2100:
        raise HostError(told, fix="set the clock: certificates are valid from 2020 to 2100")
    return told, ""


def _disk(directory: Path) -> tuple[str, str]:
    there = next(path for path in (directory.absolute(), *directory.absolute().parents) if path.exists())
    if not os.access(there, os.W_OK):
        raise HostError(f"{there} is not writable", fix="choose another folder with --run-dir")
    free = shutil.disk_usage(there).free
    fix = "free some space, or choose another folder with --run-dir" if free < 10**9 else ""
    return f"{free / 1e9:.1f} GB free for {directory}", fix


def _key(environment: Mapping[str, str]) -> tuple[str, str]:
    key = job_key(environment)
    if key is None:
        return f"none; torchrun on several machines needs one ({FILE_VARIABLE})", ""
    Credentials.issue(key)
    return f"found, fingerprint {key.fingerprint}", ""


@dataclass(frozen=True)
class Speeds:
    """The measured latency and bandwidth to another machine. ``version``: that machine's version of paceline.
    ``both_mb_s``: MB/s in each direction while both machines send at the same time."""

    version: str
    round_trip_s: float
    there_mb_s: float
    back_mb_s: float
    both_mb_s: float


class Station:
    """One end of a network measurement: ``answer`` runs in ``doctor --listen``, ``measure`` in ``doctor --peer``."""

    def __init__(self, environment: Mapping[str, str], *, insecure: bool = False) -> None:
        key = None if insecure else job_key(environment)
        self._events: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._memory = memoryview(bytearray(_PIECE_BYTES))
        self.end = LinkSettings(
            me=Peer(os.getpid(), "doctor"),
            job=_JOB,
            messages=Probe | ProbeAnswer,
            sink=self._events.put,
            place=self._place,
            credentials=None if key is None else Credentials.issue(key),
            insecure=insecure,
        )

    def _place(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        return self._memory[:size_bytes] if size_bytes <= _PIECE_BYTES else None

    def answer(self, on_joined: Callable[[], None], links: int | None = None) -> None:
        """Answers every machine that connects, until Ctrl-C or until ``links`` connections have ended."""
        while links is None or links > 0:
            match self._events.get():
                case PeerConnected():
                    on_joined()
                case Received(link, Probe(pieces)):
                    with suppress(LinkEnded):  # the other machine has disconnected: a ``LinkClosed`` event follows
                        link.send(ProbeAnswer(__version__))
                        for _ in range(min(pieces, _PIECES)):
                            link.send(ProbeAnswer(__version__), self._memory)
                case LinkClosed():
                    links = None if links is None else links - 1

    def speeds(self, host: str, port: int, timeout_s: float = 10.0) -> Speeds:
        """Measures round trip and bandwidth to a machine that runs `paceline doctor --listen`. Raises HostError."""
        fix = "run `paceline doctor --listen` there, and open its port in the firewall"
        link = connect(self.end, (host, port), timeout_s, fix)
        try:
            version, trips_s = "", []
            for _ in range(_PINGS):
                began_s = time.perf_counter()
                version = self._ask(link, Probe(), 0)
                trips_s.append(time.perf_counter() - began_s)
            began_s = time.perf_counter()
            for _ in range(_PIECES):
                link.send(Probe(), self._memory)
            link.flush(_ANSWER_S)
            there_s = time.perf_counter() - began_s
            self._take(_PIECES)
            began_s = time.perf_counter()
            self._ask(link, Probe(_PIECES), _PIECES)
            back_s = time.perf_counter() - began_s
            began_s = time.perf_counter()
            # Measures both directions at once, as in an all-reduce: the peer answers each 1 MiB message with 1 MiB
            for _ in range(_PIECES):
                link.send(Probe(1), self._memory)
            self._take(2 * _PIECES)
            both_s = time.perf_counter() - began_s
        finally:
            link.close()
        size_mb = _PIECES * _PIECE_BYTES / 1e6
        return Speeds(version, median(trips_s), size_mb / there_s, size_mb / back_s, size_mb / both_s)

    def measure(self, host: str, port: int, timeout_s: float = 10.0) -> list[CheckResult]:
        """Measures latency and bandwidth to another machine, and returns the results as lines for the user."""
        found = self.speeds(host, port, timeout_s)
        version = found.version
        how = "TLS 1.3, same job key" if self.end.credentials else "not encrypted"
        fix = "" if version == __version__ else f"install the same version on all machines; this one has {__version__}"
        return [
            CheckResult("link", f"{host}:{port} answers; {how}"),
            CheckResult("peer", f"paceline {version}", ADVICE if fix else OK, fix),
            CheckResult("round trip", f"{found.round_trip_s * 1e3:.2f} ms (median of {_PINGS})"),
            bandwidth(found),
        ]

    def _ask(self, link: Link, probe: Probe, pieces: int) -> str:
        link.send(probe)
        return self._take(1 + pieces)

    def _take(self, count: int) -> str:
        """Waits for ``count`` answers, and returns the other machine's version of paceline."""
        version = ""
        while count:
            try:
                event = self._events.get(timeout=_ANSWER_S)
            except queue.Empty:
                raise HostError(f"the other machine did not answer within {_ANSWER_S:g} s") from None
            match event:
                case Received(_, ProbeAnswer(version), _):
                    count -= 1
                case LinkClosed(_, reason):
                    raise HostError(f"the connection was lost: {reason}")
        return version


def bandwidth(found: Speeds) -> CheckResult:
    least = min(found.there_mb_s, found.back_mb_s)
    told = f"{found.there_mb_s:,.0f} MB/s there, {found.back_mb_s:,.0f} MB/s back"
    told += f", {found.both_mb_s:,.0f} MB/s each way at once"
    if least >= _FAST_MB_S:
        return CheckResult("bandwidth", told)
    takes = f"{told}: the gradients of 10 million parameters take {_GRADIENTS_MB / least:.1f} s"
    return CheckResult(
        "bandwidth", takes, ADVICE, "--codec int4 (PACELINE_CODEC=int4) compresses gradients to a seventh"
    )
