"""Supervises a host's embedding servers: forks them, replaces a killed one, and exits with the launcher.

    a worker --starts--> supervisor --forks--> embedding servers <--requests-- workers, launcher
                           ^--connection, for the whole run-- launcher

The supervisor holds the rows' memory and the servers' listening sockets, so requests just wait while a server is being
replaced. It deletes the rows when it exits; only checkpoints outlive a run.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn
from urllib.parse import quote

import msgspec

from paceline.core.process.worker_signals import JOB_SIGNALS
from paceline.extensions.embeddings.servers import server_sockets
from paceline.extensions.embeddings.servers.embedding_messages import ServerFiles
from paceline.extensions.embeddings.servers.memory_files import MemoryFileHolder
from paceline.network.shared_port import accept_connection, open_inherited_listener
from paceline.protocol.coordinator import describe_exit_status
from paceline.system.file_locks import lock_file
from paceline.system.prctl import die_with_parent, set_process_name
from paceline.system.system_calls import wait_readable

if TYPE_CHECKING:
    from paceline.extensions.embeddings.servers.embedding_server import EmbeddingServer, SnapshotsByTable

MODULE_NAME = "paceline.extensions.embeddings.servers.supervisor"
# Sent to this process's stdin to make it exit: another worker has already started the servers.
ALREADY_RUNNING_MESSAGE = b"no"
_DIRECTORY_PREFIX = "paceline-rows-"
# Time limit for the launcher to connect, which it does once every host has started this process.
_LAUNCHER_TIMEOUT_S = 300.0
_MAX_PENDING_HANDSHAKES = 64  # maximum number of connections that are not authenticated yet
_MIN_RESTART_INTERVAL_S = 0.05


class SupervisorConfig(msgspec.Struct, frozen=True):
    """The supervisor's configuration, sent as the first line of its standard input. ``supervisor_fds``, ``server_fds``:
    file descriptors of the listening sockets of the supervisor and of each embedding server.
    """

    auth_key: bytes
    run_name: str
    supervisor_fds: list[int]
    server_fds: dict[int, list[int]]


def main() -> NoReturn:
    if os.fork():  # detach from the parent worker, which may be killed together with its children
        os._exit(0)
    # Ignore termination signals: the embedding servers must stay up until the last checkpoint is written.
    for signum in JOB_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    config = msgspec.json.decode(sys.stdin.buffer.readline(), type=SupervisorConfig)
    if sys.stdin.buffer.readline().strip() == ALREADY_RUNNING_MESSAGE:
        os._exit(0)
    set_process_name("paceline:keeper", [config.run_name])
    ServerSupervisor(config).run()
    os._exit(0)  # sys.exit() would take 0.25 s, as torch is imported


class ServerSupervisor:
    def __init__(self, config: SupervisorConfig) -> None:
        self._config = config
        self._supervisor_listeners = [open_inherited_listener(fd) for fd in config.supervisor_fds]
        self._server_listeners = {
            server_id: [open_inherited_listener(fd) for fd in fds] for server_id, fds in config.server_fds.items()
        }
        # Process ID -> the server's number, and when it was forked.
        self._servers_by_pid = dict[int, tuple[int, float]]()
        self._launcher_socket: socket.socket | None = None

    def run(self) -> None:
        """Blocks until the run has ended, and its files are deleted."""
        from paceline.extensions.embeddings.servers import embedding_server  # noqa: F401  imports torch once, for all servers
        from paceline.system.offloading import disk_temp_directory

        self._launcher_socket = self._accept_launcher_connection()
        if self._launcher_socket is None:
            return
        try:
            self._rows_directory = _create_locked_directory(Path(disk_temp_directory()).absolute())
        except OSError as error:
            self._notify_user(f"cannot make a directory for rows in {disk_temp_directory()}: {error.strerror}")
            return
        self._memory_files = MemoryFileHolder(self._rows_directory)
        wakeup_read_fd, wakeup_write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
        try:
            for server_id in self._server_listeners:
                self._fork_server(server_id)
            descriptors = self._launcher_socket.fileno(), wakeup_read_fd, self._memory_files.listener.fileno()
            while self._launcher_socket.fileno() not in (ready := wait_readable(descriptors)):
                if wakeup_read_fd in ready:
                    os.read(wakeup_read_fd, 4096)
                    self._restart_dead_servers()
                else:
                    self._memory_files.answer_request()
        finally:
            for pid in self._servers_by_pid:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            shutil.rmtree(self._rows_directory, ignore_errors=True)

    def _accept_launcher_connection(self) -> socket.socket | None:
        deadline_s = time.monotonic() + _LAUNCHER_TIMEOUT_S
        listeners = {sock.fileno(): sock for sock in self._supervisor_listeners}
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            for ready in wait_readable([*listeners], remaining_s):
                with suppress(OSError):
                    return server_sockets.authenticate_peer(accept_connection(listeners[ready]), self._config.auth_key)
        return None

    def _fork_server(self, server_id: int) -> None:
        assert self._launcher_socket is not None
        supervisor_pid = os.getpid()
        if pid := os.fork():
            self._servers_by_pid[pid] = server_id, time.monotonic()
            return
        try:
            die_with_parent(supervisor_pid)
            set_process_name(f"paceline:r{server_id}", [self._config.run_name])
            os.close(self._launcher_socket.detach())
            self._memory_files.close()
            (directory := self._rows_directory / str(server_id)).mkdir(exist_ok=True)
            files = ServerFiles(os.fsencode(directory), self._memory_files.address)
            run_server(server_id, files, self._server_listeners[server_id], self._config.auth_key)
        finally:
            os._exit(1)

    def _restart_dead_servers(self) -> None:
        while (wait_result := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
            pid, status = wait_result
            if os.WIFSTOPPED(status):
                os.kill(pid, signal.SIGKILL)
                continue
            server_id, forked_s = self._servers_by_pid.pop(pid)
            self._notify_user(
                f"embedding server {server_id} {describe_exit_status(os.waitstatus_to_exitcode(status))}; "
                "another takes its place"
            )
            time.sleep(max(forked_s + _MIN_RESTART_INTERVAL_S - time.monotonic(), 0.0))
            self._fork_server(server_id)

    def _notify_user(self, text: str) -> None:
        assert self._launcher_socket is not None
        with suppress(OSError):
            server_sockets.send_message(self._launcher_socket, text.encode())


def run_server(server_id: int, files: ServerFiles, listeners: Sequence[socket.socket], key: bytes) -> NoReturn:
    """Runs embedding server ``server_id`` in this process, with one thread per connection."""
    from paceline.extensions.embeddings.servers.embedding_server import EmbeddingServer

    server = EmbeddingServer(server_id, files)
    handshake_slots = threading.Semaphore(_MAX_PENDING_HANDSHAKES)
    by_descriptor: Mapping[int, socket.socket] = {sock.fileno(): sock for sock in listeners}
    while True:
        for ready in wait_readable([*by_descriptor]):
            with suppress(OSError):
                sock = accept_connection(by_descriptor[ready])
                handshake_slots.acquire()
                threading.Thread(
                    target=_serve_connection, args=(server, sock, key, handshake_slots.release), daemon=True
                ).start()


def _serve_connection(
    server: EmbeddingServer, sock: socket.socket, key: bytes, on_handshake_end: Callable[[], None]
) -> None:
    open_snapshots: SnapshotsByTable = {}  # a snapshot closes when it is garbage-collected
    with suppress(OSError):
        try:
            sock = server_sockets.authenticate_peer(sock, key)
        finally:
            on_handshake_end()
        with sock:
            while True:
                server_sockets.send_message(
                    sock, server.handle_request(server_sockets.receive_message(sock), open_snapshots)
                )


def delete_abandoned_row_directories(parent: Path) -> None:
    """Deletes row directories that earlier runs on this host left behind after a kill or a power failure."""
    for directory in parent.glob(f"{_host_directory_prefix()}*"):
        with suppress(OSError):
            status = directory.lstat()
            if status.st_uid == os.geteuid() and stat.S_ISDIR(status.st_mode):
                with (directory / "lock").open("r+b") as lock:  # on NFS, LOCK_EX needs write access (flock(2))
                    lock_file(lock.fileno(), wait=False)
                    shutil.rmtree(directory)


def _create_locked_directory(parent: Path) -> Path:
    """Makes a directory that is locked while this process lives."""
    delete_abandoned_row_directories(parent)
    directory = Path(tempfile.mkdtemp(prefix=_host_directory_prefix(), dir=parent))
    lock = os.open(directory / "new", os.O_CREAT | os.O_RDWR, 0o600)
    with suppress(OSError):  # Lustre may lack locks (noflock); in that case, other runs never delete this directory
        lock_file(lock)
        (directory / "new").rename(directory / "lock")
    return directory


def _host_directory_prefix() -> str:
    """Returns the name prefix of this host's directories. It includes the host's name, since one host may not see
    another's file locks (Lustre's localflock)."""
    return f"{_DIRECTORY_PREFIX}{quote(socket.gethostname(), safe='')}@"
