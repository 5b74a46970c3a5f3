"""The primitives of system/ keep their promises on the system that runs this file. It needs no conftest.py."""

import ctypes
import errno
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.system import file_io, file_locks, segment
from paceline.system.descriptor_socket import DescriptorSocket, socket_pair
from paceline.system.file_clock import change_time_ns, has_mtime, read_file_clock_ns
from paceline.system.file_mutex import open_file_mutex
from paceline.system.host_limits import usable_cores
from paceline.system.local_sockets import LocalListener, connect_locally, pass_socket
from paceline.system.nameless_files import map_removable_file, private_temporary_file
from paceline.system.operating_system import IS_LINUX
from paceline.system.peer_memory import map_process_fd, offer_memory
from paceline.system.processes import KILLED_EXIT_CODE, ProcessHandle, kill_process
from paceline.system.signals import ALARM_SIGNAL, handle_signals, set_alarm
from paceline.system.spawned_process import SpawnedProcess
from paceline.system.tcp_received_bytes import count_received_bytes
from paceline.system.users import find_exposure

TIMEOUT_S = 60.0
IS_WINE = sys.platform == "win32" and hasattr(ctypes.CDLL("ntdll"), "wine_get_version")
LACKS_TCP_COUNTERS = IS_WINE or (sys.platform == "linux" and not IS_LINUX)
CHILD = """
import ctypes, os, signal, socket, subprocess, sys, time
from paceline.system.descriptor_socket import DescriptorSocket
from paceline.system.file_mutex import open_file_mutex
from paceline.system.spawned_process import SpawnedProcess

def main(fd):
    sock = socket.socket(fileno=fd)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    task = sys.stdin.read()
    pid = os.getpid()
    if task == "lock":
        mutex = open_file_mutex(DescriptorSocket(sock).receive()[1][0])
        mutex.acquire()
    elif task == "start a program":
        pid = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]).pid
    elif task == "spawn":
        own_end, other_end = socket.socketpair()
        SpawnedProcess("child", (), [other_end])
        pid = int(own_end.recv(20))
    elif task == "count the console's processes":
        pid = ctypes.windll.kernel32.GetConsoleProcessList((ctypes.c_ulong * 9)(), 9)
    sock.sendall(b"%d" % pid)
    while True:
        time.sleep(0.01)
"""


@pytest.fixture
def spawn(tmp_path: Path) -> Iterator:
    """``spawn(task, *fds)`` returns a process that runs CHILD, and the process ID that it has sent."""
    (tmp_path / "child.py").write_text(CHILD)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])}
    started = []

    def start(task: str, *fds: int) -> tuple[SpawnedProcess, int]:
        own_end, other_end = socket_pair()
        with own_end:
            with other_end:
                process = SpawnedProcess("child", (), [other_end], data=task.encode(), environment=environment)
            started.append(process)
            own_end.settimeout(TIMEOUT_S)
            if fds:
                DescriptorSocket(own_end, process.pid).send(b"!", fds)
            return process, int(own_end.recv(20))

    yield start
    for process in started:
        process.kill()
        process.wait()


def test_file_keeps_all_bytes_and_position(tmp_path: Path) -> None:
    data = b"\r\n\x1a\n" * 3
    with open(file_io.open_file(tmp_path / "file", os.O_RDWR | os.O_CREAT), "r+b", buffering=0) as file:
        assert file_io.write_at(file.fileno(), data, 5) == len(data)
        assert (file_io.read_at(file.fileno(), 100, 5), file_io.read_at(file.fileno(), 1, 100)) == (data, b"")
        assert file.read() == bytes(5) + data


def test_appending_copy_of_descriptor_overwrites_nothing(tmp_path: Path) -> None:
    first, second = socket_pair()
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    with first, second, open(file_io.open_file(tmp_path / "log", flags), "wb") as log:
        DescriptorSocket(first, os.getpid()).send(b"log", [log.fileno()])
        data, (copy,) = DescriptorSocket(second).receive()
    with open(copy, "wb", buffering=0) as file:
        with (tmp_path / "log").open("ab") as other:
            other.write(b"launcher ")
        file.write(b"worker")
    assert (data, (tmp_path / "log").read_bytes()) == (b"log", b"launcher worker")


def test_mapped_file_can_be_removed(tmp_path: Path) -> None:
    (tmp_path / "weights").write_bytes(b"abc")
    with (tmp_path / "weights").open("rb") as file:
        memory = map_removable_file(file.fileno())
    file_io.remove_file(tmp_path / "weights")
    assert (memory, os.listdir(tmp_path)) == (b"abc", [])


def test_secret_is_private_and_gone_afterwards() -> None:
    with private_temporary_file(b"key") as path, open(path, "rb") as file:
        assert (file.read(), find_exposure(file.fileno(), path)) == (b"key", None)
    assert not os.path.exists(path)


def test_copied_file_counts_as_new_and_keeps_time_of_original(tmp_path: Path) -> None:
    start_ns = read_file_clock_ns(tmp_path)
    (tmp_path / "copy").touch()
    assert change_time_ns((tmp_path / "copy").stat()) >= start_ns
    os.utime(tmp_path / "copy", ns=(10**18 + 123, 10**18 + 123))
    assert has_mtime(str(tmp_path / "copy"), 10**18 + 123)


def test_claim_keeps_out_others_until_file_is_closed(tmp_path: Path) -> None:
    with (tmp_path / "lock").open("w+b") as first, (tmp_path / "lock").open("r+b") as second:
        file_locks.claim_file(first.fileno())
        assert file_locks.is_claimed(second.fileno())
        with pytest.raises(BlockingIOError):
            file_locks.claim_file(second.fileno())
        first.close()
        assert not file_locks.is_claimed(second.fileno())


def test_mutex_is_free_once_holder_is_killed(spawn) -> None:
    fd = segment.create("a test", 8)
    mutex = open_file_mutex(fd)
    holder, _ = spawn("lock", fd)
    assert not mutex.try_acquire()
    holder.kill()
    assert holder.wait() == KILLED_EXIT_CODE
    mutex.acquire()
    mutex.release()
    os.close(fd)


def test_terminated_process_runs_signal_handler(spawn) -> None:
    process, _ = spawn("wait")
    process.terminate()
    assert process.wait(TIMEOUT_S) == 3


@pytest.mark.parametrize("task", ["start a program", "spawn"])
def test_children_end_with_killed_process(spawn, task: str) -> None:
    process, pid = spawn(task)
    handle = ProcessHandle(pid)
    kill_process(process.pid)
    handle.wait(TIMEOUT_S)
    assert not handle.is_running()


def test_offered_memory_is_shared() -> None:
    fd = segment.create("a test", 8)
    map_process_fd(*offer_memory(fd))[0] = 7
    assert segment.attach(fd)[0] == 7
    os.close(fd)


def test_name_has_one_listener_and_is_free_after_it() -> None:
    name = f"paceline-test-{os.getpid()}"
    with LocalListener(name), pytest.raises(OSError) as refused:
        LocalListener(name)
    assert refused.value.errno == errno.EADDRINUSE
    with pytest.raises((ConnectionRefusedError, FileNotFoundError)):
        connect_locally(name, TIMEOUT_S)
    LocalListener(name).close()


def test_passed_socket_stays_connected() -> None:
    name = f"paceline-test-{os.getpid()}"
    peer, passed = socket.socketpair()
    with peer, passed, LocalListener(name) as listener:
        sender = threading.Thread(target=pass_socket, args=(name, passed))
        sender.start()
        with listener.accept_passed_socket() as received:
            sender.join()
            passed.close()
            peer.sendall(b"hello")
            assert received.recv(5) == b"hello"


def test_kernel_counts_received_bytes_after_they_are_read() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as peer:
        peer.sendall(bytes(1000))
        with listener.accept()[0] as sock, sock.makefile("rb") as stream:
            stream.read(1000)
            assert count_received_bytes(sock) == (0 if LACKS_TCP_COUNTERS else 1000)


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows listens at a port")
def test_local_listener_refuses_peer_without_token() -> None:
    name = f"paceline-test-{os.getpid()}"
    with LocalListener(name) as listener, socket.create_connection(listener.getsockname()) as sock:
        sock.sendall((32).to_bytes(8, "little") + bytes(32))
        with pytest.raises(PermissionError):
            listener.accept_own_user()


def test_alarm_interrupts_main_thread() -> None:
    with handle_signals([ALARM_SIGNAL], signal.default_int_handler):
        set_alarm(600)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            assert set_alarm(0.05)
            for _ in range(6000):
                threading.Event().wait(0.01)


@pytest.mark.skipif(sys.platform != "win32", reason="other systems detach a process by a new session")
def test_spawned_process_shares_no_console(spawn) -> None:
    assert spawn("count the console's processes")[1] == 1


@pytest.mark.skipif(sys.platform != "darwin", reason="only a Mac has sysctlbyname")
def test_usable_cores_are_performance_cores() -> None:
    assert usable_cores() == int(subprocess.check_output(["sysctl", "-n", "hw.perflevel0.physicalcpu"]))
