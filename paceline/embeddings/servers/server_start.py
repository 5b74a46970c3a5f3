"""Starts the row servers of a run on the hosts of its workers, or finds those that run already.

Workers start them, so that it works alike on one machine and under SSH, torchrun and Ray. Each value that they must
agree on is that of the first worker to name it.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from paceline.config import Job
from paceline.embeddings.servers import keeper, row_sockets
from paceline.embeddings.servers.row_messages import KeeperAddresses, RowAddress
from paceline.engine.worker.row_seat import RowCalls
from paceline.errors import HostError
from paceline.memory.borrow import this_host
from paceline.memory.disk_tensors import folder_on_disk
from paceline.network.job_key import KEY_BYTES

LOOK_S = 0.02
_KEEPER_S = 120.0  # time limit for another host's worker to start its keeper


class ServerPlan(msgspec.Struct, frozen=True):
    """Server s is on ``hosts[s % len(hosts)]``."""

    key: bytes
    hosts: list[str]
    servers: int


def name_host(run: RowCalls, rank: int) -> None:
    """Every worker calls this before a collective call, and ``find_servers`` after it."""
    run.agree(f"host-{rank}", this_host().encode())


def find_servers(run: RowCalls, job: Job, name: str, address: str) -> tuple[bytes, list[KeeperAddresses]]:
    """Returns the servers' key and addresses. ``name``: the run's. ``address``: see ``row_sockets.listen``. Raises
    HostError."""
    plan = msgspec.msgpack.decode(run.agree("plan", b"") or run.agree("plan", _new_plan(run, job)), type=ServerPlan)
    if this_host() in plan.hosts:
        place = plan.hosts.index(this_host())
        if not run.agree(f"keeper-{place}", b""):
            _start_keeper(run, place, plan, name, address)
    else:  # this host may have had servers before it was lost
        keeper.delete_abandoned_rows(Path(folder_on_disk()))
    return plan.key, [_await_keeper(run, place) for place in range(len(plan.hosts))]


def _new_plan(run: RowCalls, job: Job) -> bytes:
    named = (run.agree(f"host-{rank}", b"").decode() for rank in range(job.workers))
    hosts = [host for host in dict.fromkeys(named) if host] or [this_host()]
    servers = job.servers or len(hosts)
    return msgspec.msgpack.encode(ServerPlan(secrets.token_bytes(KEY_BYTES), hosts[:servers], servers))


def _start_keeper(run: RowCalls, place: int, plan: ServerPlan, name: str, address: str) -> None:
    """Starts the keeper before it publishes the addresses, since this worker may be killed in between."""
    with ExitStack() as opened:

        def listen() -> tuple[RowAddress, list[int]]:
            where, sockets = row_sockets.listen(address)
            return where, [opened.enter_context(sock).fileno() for sock in sockets]

        own = listen()
        servers = {number: listen() for number in range(place, plan.servers, len(plan.hosts))}
        order = keeper.KeeperOrder(plan.key, name, own[1], {number: one[1] for number, one in servers.items()})
        process = opened.enter_context(_spawn([*order.own, *(one for its in order.servers.values() for one in its)]))
        assert process.stdin is not None
        addresses = msgspec.msgpack.encode(KeeperAddresses(own[0], {number: one[0] for number, one in servers.items()}))
        with suppress(BrokenPipeError):  # the launcher tells that the keeper has ended
            process.stdin.write(msgspec.json.encode(order) + b"\n")
            is_first = run.agree(f"keeper-{place}", addresses) == addresses
            process.stdin.write(b"\n" if is_first else keeper.NOT_NEEDED + b"\n")


def _spawn(descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    root = str(Path(__file__).resolve().parents[3])
    code = f"import sys; sys.path.append({root!r}); from {keeper.MODULE} import main; main()"
    return subprocess.Popen(
        [sys.executable, "-P", "-c", code],
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,  # whoever reads the worker's output would wait for the keeper's end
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
