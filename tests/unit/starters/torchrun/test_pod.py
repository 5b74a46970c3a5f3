"""When a pod other than the first restarts torchrun. A listening socket stands for the first pod's store."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.starters.torchrun.first_pod import FirstPod
from tests.support.processes import fork_server

pytestmark = pytest.mark.timeout(120)
# Starts a worker in a new session, as torchrun does, and exits with the code that the test sends.
TORCHRUN = 'setsid tail -f /dev/null --pid $PPID >/dev/null & echo "$PET_MASTER_ADDR $!"; read code; exit "${code:-0}"'


@pytest.fixture
def store() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.fixture
def pod(store: socket.socket) -> Iterator[subprocess.Popen[str]]:
    variables = os.environ | {"PET_NNODES": "2", "PET_NODE_RANK": "1", "PET_MASTER_ADDR": "127.1"}
    variables["PET_MASTER_PORT"] = str(store.getsockname()[1])
    command = [sys.executable, "-m", "paceline.starters.torchrun.pod", "sh", "-c", TORCHRUN]
    with fork_server.bypassed():  # the program imports no torch
        process = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with process:
        yield process
        process.kill()


def await_worker(pod: subprocess.Popen[str]) -> Path:
    assert pod.stdout is not None
    address, pid = pod.stdout.readline().split()
    assert address == "127.0.0.1"
    return Path("/proc", pid)


@pytest.mark.slow
def test_pod_restarts_torchrun_and_workers_with_each_store(pod: subprocess.Popen[str], store: socket.socket) -> None:
    worker = await_worker(pod)
    for _ in range(4):
        store.accept()[0].close()
        old_worker, worker = worker, await_worker(pod)
        assert not old_worker.exists()
    pod.communicate("0\n")
    assert pod.returncode == 0


def test_pod_fails_if_torchrun_keeps_failing_with_same_store(pod: subprocess.Popen[str]) -> None:
    output, _ = pod.communicate("7\n" * 9)
    assert (pod.returncode, len(output.splitlines())) == (7, 3)


def test_terminated_pod_does_not_restart_torchrun(pod: subprocess.Popen[str]) -> None:
    await_worker(pod)
    pod.terminate()
    assert pod.wait() == 143


@pytest.mark.parametrize(("timeout_s", "is_replaced"), [("0", True), ("1000", False)])
def test_running_store_is_replaced_after_shutdown_timeout(
    store: socket.socket, monkeypatch: pytest.MonkeyPatch, timeout_s: str, is_replaced: bool
) -> None:
    port, addresses, resolve = store.getsockname()[1], ["127.0.0.1"], socket.getaddrinfo

    def resolve_first(name: str, *args: object, **options: object) -> list[object]:
        return [info for each in (addresses if name == "first" else [name]) for info in resolve(each, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_first)
    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", timeout_s)
    connection = FirstPod("first", port).connect()
    assert connection is not None
    with socket.create_server(("127.0.0.2", port)):
        addresses.append("127.0.0.2")
        assert [connection.find_replacement() for _ in range(2)] == [False, is_replaced]
    connection.close()
    if connection.replacement is not None:
        assert connection.replacement.address == "127.0.0.2"
        connection.replacement.close()


def test_ended_store_without_successor_is_not_replaced(store: socket.socket) -> None:
    connection = FirstPod(*store.getsockname()).connect()
    assert connection is not None
    store.shutdown(socket.SHUT_RDWR)
    assert not connection.find_replacement()
    connection.close()
