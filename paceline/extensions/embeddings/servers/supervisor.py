"""The *keeper* supervises a host's row servers: it forks them, replaces a killed one, and exits with the launcher.

    a worker --starts--> keeper --forks--> row servers <--requests-- workers, launcher
                           ^--connection, for the whole run-- launcher

The keeper holds the servers' listening sockets, so a request waits while a server is replaced. It deletes the rows when
it exits; only checkpoints outlive a run.
"""

from __future__ import annotations

import fcntl
import os
import select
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

from paceline.core.process import lazy_dynamo
from paceline.core.process.script_signals import SENT_BEFORE_THE_END
from paceline.extensions.embeddings.servers import server_sockets
from paceline.protocol.coordinator import how_ended
from paceline.system.prctl import die_with, name_process

if TYPE_CHECKING:
    from paceline.extensions.embeddings.servers.embedding_server import RowServer, Snapshots

MODULE = "paceline.extensions.embeddings.servers.supervisor"
NOT_NEEDED = b"no"  # sent to this process's stdin to make it exit: another worker has already started the servers
_PREFIX = "paceline-rows-"
_LAUNCHER_S = 300.0  # time limit for the launcher to connect, which it does once every host has started this process
_STRANGERS = 64  # maximum number of connections that are not authenticated yet
_SHORT_LIFE_S = 0.05


class SupervisorConfig(msgspec.Struct, frozen=True):
    """The keeper process's configuration, sent as the first line of its standard input. ``own``, ``servers``: file
    descriptors of the listening sockets of the keeper and of each row server.
    """

    key: bytes
    run: str
    own: list[int]
    servers: dict[int, list[int]]


def main() -> NoReturn:
    if os.fork():  # detaches from the worker that started this process, which may be killed with its children
        os._exit(0)
    # Ignore termination signals: the row servers must stay up until the last checkpoint is written.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *SENT_BEFORE_THE_END):
        signal.signal(number, signal.SIG_IGN)
    order = msgspec.json.decode(sys.stdin.buffer.readline(), type=SupervisorConfig)
    if sys.stdin.buffer.readline().strip() == NOT_NEEDED:
        os._exit(0)
    name_process("paceline:keeper", [order.run])
    ServerSupervisor(order).run()
    os._exit(0)  # sys.exit() would take 0.25 s, as torch is imported


class ServerSupervisor:
    def __init__(self, order: SupervisorConfig) -> None:
        self._order, self._own = order, [socket.socket(fileno=one) for one in order.own]
        self._listening = {number: [socket.socket(fileno=one) for one in its] for number, its in order.servers.items()}
        self._servers = dict[int, tuple[int, float]]()  # process ID -> the server's number, and when it was forked
        self._launcher: socket.socket | None = None

    def run(self) -> None:
        """Blocks until the run has ended, and its files are deleted."""
        lazy_dynamo.put_off()
        from paceline.core.memory.disk_tensors import directory_on_disk
        from paceline.extensions.embeddings.servers import embedding_server  # noqa: F401  imports torch once, for all servers

        self._launcher = self._await_launcher()
        if self._launcher is None:
            return
        try:
            self._directory = _new_directory(Path(directory_on_disk()))
        except OSError as error:
            self._tell(f"cannot make a folder for rows in {directory_on_disk()}: {error.strerror}")
            return
        woken, wakes = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
        try:
            for number in self._listening:
                self._fork(number)
            while self._launcher.fileno() not in _readable([self._launcher.fileno(), woken]):
                os.read(woken, 4096)
                self._replace_servers()
        finally:
            for pid in self._servers:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            shutil.rmtree(self._directory, ignore_errors=True)

    def _await_launcher(self) -> socket.socket | None:
        until_s, listening = time.monotonic() + _LAUNCHER_S, {sock.fileno(): sock for sock in self._own}
        while (left_s := until_s - time.monotonic()) > 0:
            for ready in _readable([*listening], left_s):
                with suppress(OSError):
                    return server_sockets.admit(listening[ready].accept()[0], self._order.key)
        return None

    def _fork(self, number: int) -> None:
        assert self._launcher is not None
        keeper = os.getpid()
        if pid := os.fork():
            self._servers[pid] = number, time.monotonic()
            return
        try:
            die_with(keeper)
            name_process(f"paceline:r{number}", [self._order.run])
            os.close(self._launcher.detach())
            serve(number, self._directory / str(number), self._listening[number], self._order.key)
        finally:
            os._exit(1)

    def _replace_servers(self) -> None:
        while (found := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
            pid, status = found
            if os.WIFSTOPPED(status):
                os.kill(pid, signal.SIGKILL)
                continue
            number, forked_s = self._servers.pop(pid)
            self._tell(f"row server {number} {how_ended(os.waitstatus_to_exitcode(status))}; another takes its place")
            time.sleep(max(forked_s + _SHORT_LIFE_S - time.monotonic(), 0.0))
            self._fork(number)

    def _tell(self, text: str) -> None:
        assert self._launcher is not None
        with suppress(OSError):
            server_sockets.send_message(self._launcher, text.encode())


def serve(number: int, directory: Path, listening: Sequence[socket.socket], key: bytes) -> NoReturn:
    """Runs row server ``number`` in this process, with one thread per connection."""
    from paceline.extensions.embeddings.servers.embedding_server import RowServer

    directory.mkdir(exist_ok=True)
    server, strangers = RowServer(number, directory), threading.Semaphore(_STRANGERS)
    by_descriptor: Mapping[int, socket.socket] = {sock.fileno(): sock for sock in listening}
    while True:
        for ready in _readable([*by_descriptor]):
            with suppress(OSError):
                sock = by_descriptor[ready].accept()[0]
                strangers.acquire()
                threading.Thread(target=_answer, args=(server, sock, key, strangers.release), daemon=True).start()


def _answer(server: RowServer, sock: socket.socket, key: bytes, admitted: Callable[[], None]) -> None:
    own: Snapshots = {}
    with suppress(OSError):
        try:
            sock = server_sockets.admit(sock, key)
        finally:
            admitted()
        with sock:
            while True:
                server_sockets.send_message(sock, server.answer(server_sockets.receive_message(sock), own))
    server.release(own)


def _readable(descriptors: Sequence[int], timeout_s: float | None = None) -> list[int]:
    poll = select.poll()  # select.select() fails for file descriptors above 1023
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(None if timeout_s is None else 1000 * timeout_s)]


def delete_abandoned_rows(parent: Path) -> None:
    """Deletes row folders that earlier runs on this host left behind after a kill or a power failure."""
    for old in parent.glob(f"{_prefix()}*"):
        with suppress(OSError):
            status = old.lstat()
            if status.st_uid == os.geteuid() and stat.S_ISDIR(status.st_mode):
                with (old / "lock").open("r+b") as lock:  # on NFS, LOCK_EX needs write access (flock(2))
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(old)


def _new_directory(parent: Path) -> Path:
    """Makes a folder that is locked while this process lives."""
    delete_abandoned_rows(parent)
    directory = Path(tempfile.mkdtemp(prefix=_prefix(), dir=parent))
    lock = os.open(directory / "new", os.O_CREAT | os.O_RDWR, 0o600)
    with suppress(OSError):  # Lustre may have no locks (noflock); no other run deletes the folder then
        fcntl.flock(lock, fcntl.LOCK_EX)
        (directory / "new").rename(directory / "lock")
    return directory


def _prefix() -> str:
    """Returns how the names of this host's folders begin. Other hosts may not see its locks (Lustre's localflock)."""
    return f"{_PREFIX}{quote(socket.gethostname(), safe='')}@"
