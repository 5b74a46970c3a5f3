"""Measures what unauthorized peers at a job's ports cost it: speed, processor time and memory.

    python -m benchmarks.unauthorized_peers --job gpt --rounds 8 --seconds 2.5

Two hosts train over TLS, with one worker each. A third host, which has no job key, connects to every port of the
coordinator. *slow*: it opens ``--slow`` connections, sends one byte on each, and keeps those that are not closed.
*wrong*: it makes ``--wrong`` connections a second, with noise, with HTTP, with TLS and no certificate, and with a
certificate of another job's key.

Speeds vary by more than these peers cost. So the benchmark also reports the processor time that they take from the
coordinator's listening processes while no worker trains: while they connect, and in each second that follows.

Hosts are network namespaces (root, ``ip``, ``tc``) and share this machine's cores. So the figures include what the
peers compute for their own handshakes.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import re
import resource
import signal
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path

import psutil

from benchmarks import wire
from benchmarks.hosts import WAYS, HostTeam
from benchmarks.jobs import JOBS
from benchmarks.one_host import spread
from paceline.network.job_key import JobKey, create_job_key_file
from paceline.network.tls import SERVER_NAME, TlsCredentials
from tests.support.hosts.namespaces import Host, some_hosts, unavailable_reason

_PORT, _WAIT_S, _STAY_S = 29500, 5.0, 5.0
_LISTENS = "0A"  # as /proc/net/tcp has it
Endpoint = tuple[str, int]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--job", default="gpt", choices=JOBS, help="what is trained (default gpt)")
    parser.add_argument("--rounds", type=int, default=8, help="slices with peers and without (default 8)")
    parser.add_argument("--seconds", type=float, default=2.5, help="how long a slice is (default 2.5)")
    parser.add_argument("--slow", type=int, default=10_000, help="slow connections (default 10000)")
    parser.add_argument("--wrong", type=int, default=4, help="invalid connections a second (default 4)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with some_hosts(3) as (*hosts, outside), tempfile.TemporaryDirectory(prefix="paceline-bench-") as directory:
        for host in (*hosts, outside):
            host.slow("1gbit")
        create_job_key_file(Path(directory) / "job.key")
        with HostTeam(replace(WAYS["tls"], workers=2), options.job, Path(directory), hosts, _PORT) as team:
            team.ready()
            team.warm_up(options.seconds)
            listening = _listening(hosts[0])
            endpoints = [endpoint for found in listening.values() for endpoint in found]
            print(f"{options.job}, two hosts, TLS, 1 Gbit/s; {len(endpoints)} ports are bothered")
            for name, bother, count in (("slow", _slow, options.slow), ("wrong", _wrong, options.wrong)):
                before = _memory_mb(listening)
                peers = partial(_unauthorized_peers, outside, bother, endpoints, count)
                connect_s, stay_s = _cpu_cost_s(peers(), listening)
                ratios = [
                    _relative_speed(lambda: team.slice(options.seconds), peers(), first=number % 2 == 0)
                    for number in range(options.rounds)
                ]
                stats, more = spread(ratios), _memory_mb(listening) - before
                print(
                    f"{name:6} {count:6}   speed x {stats.median:.3f}, lower quartile {stats.lower_quartile:.3f}, "
                    f"range {stats.min:.2f} to {stats.max:.2f}; {more:.1f} MB more at most; "
                    f"{1000 * connect_s:.0f} ms of a processor as they come, {1000 * stay_s:.0f} ms a second then"
                )
    return 0


@contextmanager
def _unauthorized_peers(
    outside: Host, bother: Callable[..., None], endpoints: list[Endpoint], count: int
) -> Iterator[None]:
    """From when they are all there."""
    ready = multiprocessing.Event()
    process = multiprocessing.get_context("fork").Process(
        target=bother, args=(outside.namespace, endpoints, count, ready)
    )
    process.start()
    ready.wait(60)
    yield
    process.terminate()
    process.join()


def _relative_speed(measure: Callable[[], float], peers: AbstractContextManager[None], *, first: bool) -> float:
    """The speed with unauthorized peers, as a share of that without them just before or after."""
    quiet = measure() if first else 0.0
    with peers:
        bothered = measure()
    return bothered / (quiet or measure())


def _cpu_cost_s(peers: AbstractContextManager[None], listening: dict[int, list[Endpoint]]) -> tuple[float, float]:
    """Of a processor, by those who listen: until all peers have connected, and in a second after that."""
    before_s = _cpu_s(listening)
    time.sleep(_STAY_S)
    baseline = (_cpu_s(listening) - before_s) / _STAY_S
    began_s, before_s = time.monotonic(), _cpu_s(listening)
    with peers:
        connect_s = _cpu_s(listening) - before_s - baseline * (time.monotonic() - began_s)
        before_s = _cpu_s(listening)
        time.sleep(_STAY_S)
        return connect_s, (_cpu_s(listening) - before_s) / _STAY_S - baseline


def _slow(namespace: str, endpoints: list[Endpoint], count: int, ready: Event) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    wire.enter(namespace)
    resource.setrlimit(
        resource.RLIMIT_NOFILE, (count + 100, max(count + 100, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    )
    kept = []
    for number in range(count):
        with suppress(OSError):
            sock = socket.create_connection(endpoints[number % len(endpoints)], _WAIT_S)
            kept.append(sock)
            sock.send(b"\x16")
    ready.set()
    signal.pause()


def _wrong(namespace: str, endpoints: list[Endpoint], count: int, ready: Event) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    wire.enter(namespace)
    plain = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    plain.check_hostname, plain.verify_mode = False, ssl.CERT_NONE
    other = TlsCredentials.issue(JobKey(os.urandom(32))).client_context
    ready.set()
    number = 0
    while True:
        with suppress(OSError), socket.create_connection(endpoints[number // 4 % len(endpoints)], _WAIT_S) as sock:
            match number % 4:
                case 0:
                    sock.sendall(bytes(range(256)) * 10)
                case 1:
                    sock.sendall(b"GET / HTTP/1.1\r\n\r\n")
                case 2:
                    sock = plain.wrap_socket(sock)
                case 3:
                    sock = other.wrap_socket(sock, server_hostname=SERVER_NAME)
            with sock:
                while sock.recv(4096):
                    pass
        number += 1
        time.sleep(1 / count)


def _listening(host: Host) -> dict[int, list[Endpoint]]:
    """By process of the coordinator that waits for workers, or has one: where it listens."""
    found: dict[int, list[Endpoint]] = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if not re.match(rb"paceline:d\d", path.read_bytes()):
                continue
            inodes = {target.readlink().name for target in path.with_name("fd").iterdir()}
            for line in path.with_name("net").joinpath("tcp").read_text().splitlines()[1:]:
                (
                    _,
                    local,
                    _,
                    state,
                    *_,
                ) = line.split()
                if state == _LISTENS and f"socket:[{line.split()[9]}]" in inodes:
                    port = int(local.partition(":")[2], 16)
                    found.setdefault(int(path.parent.name), []).append((host.address, port))
    return found


def _cpu_s(processes: dict[int, list[Endpoint]]) -> float:
    """Of a processor, that these have used so far."""
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in processes)


def _memory_mb(processes: dict[int, list[Endpoint]]) -> float:
    """The most that these have had at a time, summed."""
    texts = [Path(f"/proc/{pid}/status").read_text() for pid in processes]
    return sum(int(text.partition("VmHWM:")[2].split()[0]) for text in texts) / 1000


if __name__ == "__main__":
    sys.exit(main())
