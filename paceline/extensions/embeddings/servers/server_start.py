"""Starts the row servers of a run on the hosts of its workers, or finds those that run already.

Workers start them, so that it works alike on one machine and under SSH, torchrun and Ray. Where workers must agree on a
value, the first one proposed wins.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from paceline.config import Job
from paceline.core.memory.disk_tensors import directory_on_disk
from paceline.core.worker.embedding_runtime import RowCalls
from paceline.errors import HostError
from paceline.extensions.embeddings.servers import server_sockets, supervisor
from paceline.extensions.embeddings.servers.embedding_messages import KeeperAddresses, RowAddress
from paceline.network.job_key import KEY_BYTES
from paceline.system.map_via_proc import this_host
from paceline.system.spawn import python_command

LOOK_S = 0.02
_KEEPER_S = 120.0  # time limit for a worker on another host to publish the addresses of its row servers


class ServerPlan(msgspec.Struct, frozen=True):
    """The row servers' key and placement: server s runs on ``hosts[s % len(hosts)]``."""

    key: bytes
    hosts: list[str]
    servers: int


def name_host(run: RowCalls, rank: int) -> None:
    """Publishes this worker's host. Every worker must call this, then a collective, then ``find_servers``."""
    run.agree(f"host-{rank}", this_host().encode())


def find_servers(run: RowCalls, job: Job, name: str, address: str) -> tuple[bytes, list[KeeperAddresses]]:
    """Starts this host's row servers if needed, and returns the key and addresses of all. Raises HostError.

    ``name``: the run's name. ``address``: this host's IP address; empty if the run has only one host.
    """
    plan = msgspec.msgpack.decode(run.agree("plan", b"") or run.agree("plan", _new_plan(run, job)), type=ServerPlan)
    if this_host() in plan.hosts:
        place = plan.hosts.index(this_host())
        if not run.agree(f"keeper-{place}", b""):
            _start_keeper(run, place, plan, name, address)
    else:  # this host runs no row servers now, but a crash may have left their files here
        supervisor.delete_abandoned_rows(Path(directory_on_disk()))
    return plan.key, [_await_keeper(run, place) for place in range(len(plan.hosts))]


def _new_plan(run: RowCalls, job: Job) -> bytes:
    named = (run.agree(f"host-{rank}", b"").decode() for rank in range(job.workers))
    hosts = [host for host in dict.fromkeys(named) if host] or [this_host()]
    servers = job.servers or len(hosts)
    return msgspec.msgpack.encode(ServerPlan(secrets.token_bytes(KEY_BYTES), hosts[:servers], servers))


def _start_keeper(run: RowCalls, place: int, plan: ServerPlan, name: str, address: str) -> None:
    """Starts the process that supervises this host's row servers, and then publishes their addresses. In the reverse
    order, a worker killed in between would leave addresses that nobody serves.
    """
    with ExitStack() as opened:

        def listen() -> tuple[RowAddress, list[int]]:
            where, sockets = server_sockets.listen(address)
            return where, [opened.enter_context(sock).fileno() for sock in sockets]

        own = listen()
        servers = {number: listen() for number in range(place, plan.servers, len(plan.hosts))}
        order = supervisor.SupervisorConfig(plan.key, name, own[1], {number: one[1] for number, one in servers.items()})
        process = opened.enter_context(_spawn([*order.own, *(one for its in order.servers.values() for one in its)]))
        assert process.stdin is not None
        addresses = msgspec.msgpack.encode(KeeperAddresses(own[0], {number: one[0] for number, one in servers.items()}))
        with suppress(BrokenPipeError):  # if the new process has died, the launcher reports it
            process.stdin.write(msgspec.json.encode(order) + b"\n")
            is_first = run.agree(f"keeper-{place}", addresses) == addresses
            process.stdin.write(b"\n" if is_first else supervisor.NOT_NEEDED + b"\n")


def _spawn(descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        python_command(supervisor.MODULE, "main"),
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        # An inherited pipe would make readers of the worker's output wait for this process too.
        stderr=subprocess.DEVNULL,
        pass_fds=descriptors,
        start_new_session=True,
        env=os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
    )


def _await_keeper(run: RowCalls, place: int) -> KeeperAddresses:
    until_s = time.monotonic() + _KEEPER_S
    while not (found := run.agree(f"keeper-{place}", b"")):
        if time.monotonic() > until_s:
            raise HostError(f"no worker has started the row servers of machine {place} within {_KEEPER_S:g} s")
        time.sleep(LOOK_S)
    return msgspec.msgpack.decode(found, type=KeeperAddresses)
