"""Connects this user's processes on one machine by a name, and passes accepted connections between them.

| System | A listener is | Other users are kept out by |
|---|---|---|
| Linux | an abstract Unix socket, or a socket file in a given directory | the peer's credentials |
| macOS | a socket file in a private directory | that directory |
| Windows | a port on loopback, which a private file names | a token in that file |

Except on Linux, a listener holds a lock on a file of its name, so the name is free again when the listener dies.
Functions raise OSError.
"""

from __future__ import annotations

import errno
import hashlib
import os
import secrets
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from paceline.system.file_io import open_file, read_at, write_at
from paceline.system.file_locks import claim_file, is_claimed
from paceline.system.operating_system import IS_LINUX
from paceline.system.socket_frames import receive_frame, send_frame
from paceline.system.users import find_exposure, is_private_directory, user_id

if sys.platform == "win32":
    _FAMILY = socket.AF_INET
else:
    _FAMILY = socket.AF_UNIX

_CREDENTIALS = struct.Struct("3i")  # Linux's struct ucred: pid, uid, gid
_TIMEVAL = struct.Struct("ll")
_ADDRESS = struct.Struct("<32sII")  # on Windows: the token, the port, the listener's process ID
_TOKEN_TIMEOUT_S = 0.5
_HANDOFF_TIMEOUT_S = 1.0  # short, since the sender passes the socket as soon as it has connected
_MAX_SHARED_SOCKET_BYTES = 4096
_STALE_AGE_S = 24 * 3600


class LocalListener(socket.socket):
    """Listens under a name, or on Linux at the socket file that a Path names. The errno of a name in use is
    EADDRINUSE. ``fileno``: on Linux, the descriptor of a listener with that name that this process has inherited."""

    def __init__(self, name: str | Path, fileno: int | None = None) -> None:
        super().__init__(_FAMILY, fileno=fileno)
        self._name = name
        self._token = secrets.token_bytes(32)
        self._resources = ExitStack()
        if fileno is not None:
            return
        try:
            self._bind_name()
        except OSError:
            self.close()
            raise

    def _bind_name(self) -> None:
        if IS_LINUX:
            if isinstance(self._name, Path):
                self._name.unlink(missing_ok=True)  # a killed process may have left it
            with _linux_address(self._name) as address:
                self.bind(address)
            if isinstance(self._name, Path):
                self._resources.callback(_remove, self._name)
                self._name.chmod(0o600)
            self.listen(socket.SOMAXCONN)
            return
        path = _lock_path(self._name)
        fd = self._claim(path)
        if sys.platform == "win32":
            self.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
            self.bind(("127.0.0.1", 0))
        else:
            _remove(path.with_suffix(".sock"))
            self.bind(str(path.with_suffix(".sock")))
            self._resources.callback(_remove, path.with_suffix(".sock"))
        self.listen(socket.SOMAXCONN)
        port = self.getsockname()[1] if sys.platform == "win32" else 0
        write_at(fd, _ADDRESS.pack(self._token, port, os.getpid()), 0)

    def _claim(self, path: Path) -> int:
        _remove_stale_files(path.parent)
        fd = open_file(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._resources.callback(os.close, fd)
        _check_private(fd, path)
        try:
            claim_file(fd)
        except BlockingIOError:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE)) from None
        os.ftruncate(fd, 0)
        return fd

    def accept_own_user(self) -> socket.socket:
        """Returns a blocking socket. Raises PermissionError for another user; root may connect to a socket file."""
        with ExitStack() as opened:
            sock = opened.enter_context(self.accept()[0])
            if sys.platform == "win32":
                sock.settimeout(_TOKEN_TIMEOUT_S)
                if not secrets.compare_digest(receive_frame(sock, len(self._token)), self._token):
                    raise PermissionError("the peer lacks the token")
            elif IS_LINUX and not (isinstance(self._name, Path) and _peer_credentials(sock)[1] == 0):
                check_peer_user(sock)
            sock.setblocking(True)
            opened.pop_all()
            return sock

    def accept_passed_socket(self) -> socket.socket:
        """Receives a socket that another process has sent with ``pass_socket``, and makes it blocking."""
        with self.accept_own_user() as sock:
            sock.settimeout(_HANDOFF_TIMEOUT_S)
            if sys.platform == "win32":
                passed = socket.fromshare(bytes(receive_frame(sock, _MAX_SHARED_SOCKET_BYTES)))
            elif descriptors := socket.recv_fds(sock, 1, 1)[1]:
                passed = socket.socket(fileno=descriptors[0])
            else:
                raise ConnectionAbortedError(errno.ECONNABORTED, "the peer has sent no socket")
        passed.set_inheritable(False)
        passed.setblocking(True)
        return passed

    def close(self) -> None:
        super().close()
        self._resources.close()


def connect_locally(name: str | Path, timeout_s: float | None) -> tuple[socket.socket, int]:
    """Returns a socket to a ``LocalListener``, and that listener's process ID. Raises ConnectionRefusedError or
    FileNotFoundError if there is none."""
    with ExitStack() as opened:
        sock = opened.enter_context(socket.socket(_FAMILY))
        sock.settimeout(timeout_s)
        if IS_LINUX:
            with _linux_address(name) as address:
                sock.connect(address)
            if isinstance(name, str):
                check_peer_user(sock)
            pid = _peer_credentials(sock)[0]
        else:
            token, port, pid = _read_address(path := _lock_path(name))
            sock.connect(("127.0.0.1", port) if sys.platform == "win32" else str(path.with_suffix(".sock")))
            if sys.platform == "win32":
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                send_frame(sock, token)
        opened.pop_all()
        return sock, pid


def pass_socket(name: str, passed: socket.socket) -> None:
    """Gives a listener a copy of a socket. Blocks for a moment at most, and on Linux never."""
    sock, pid = connect_locally(name, 0 if IS_LINUX else _HANDOFF_TIMEOUT_S)
    with sock:
        if sys.platform == "win32":
            send_frame(sock, passed.share(pid))
        else:
            socket.send_fds(sock, [b"!"], [passed.fileno()])
        if not IS_LINUX:
            # Wait until the listener has it. macOS may discard a socket in transit that nobody else has open.
            with suppress(OSError):
                sock.recv(1)


def check_peer_user(sock: socket.socket) -> None:
    """Raises PermissionError if the other end of an abstract Unix socket, which only Linux has, is another user's."""
    if IS_LINUX and (uid := _peer_credentials(sock)[1]) != user_id():
        raise PermissionError(f"the socket belongs to user {uid}")


def set_send_timeout(sock: socket.socket, timeout_s: int) -> None:
    """Unlike ``settimeout``, this does not delay receiving."""
    value = struct.pack("I", 1000 * timeout_s) if sys.platform == "win32" else _TIMEVAL.pack(timeout_s, 0)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, value)


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()


# --- Linux ---

if IS_LINUX:

    def _peer_credentials(sock: socket.socket) -> tuple[int, int]:
        """Returns the process ID and the user ID of a Unix socket's other end."""
        pid, uid, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        return pid, uid

    @contextmanager
    def _linux_address(name: str | Path) -> Iterator[str]:
        """Reaches a socket file through its open directory, since the kernel accepts at most 107 bytes."""
        if isinstance(name, str):
            yield f"\0{name}"
            return
        directory_fd = os.open(name.parent, os.O_PATH | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{directory_fd}/{name.name}"
        finally:
            os.close(directory_fd)


# --- macOS and Windows ---


def _lock_path(name: str | Path) -> Path:
    """The path is short, since macOS accepts at most 103 bytes, and it does not depend on the script's TMPDIR."""
    if isinstance(name, Path):
        status = name.parent.stat()  # the same however the directory is spelled
        name = f"{status.st_dev} {status.st_ino} {name.name}"
    temporary = os.environ.get("LOCALAPPDATA") or tempfile.gettempdir() if sys.platform == "win32" else "/tmp"
    directory = Path(temporary, f"paceline-sockets-{user_id()}")
    directory.mkdir(0o700, exist_ok=True)
    if not is_private_directory(str(directory)):
        raise PermissionError(errno.EACCES, f"{directory} is not a private directory of this user")
    return directory / hashlib.sha256(os.fsencode(name)).hexdigest()[:24]


def _check_private(fd: int, path: Path) -> None:
    if exposure := find_exposure(fd, str(path)):
        raise PermissionError(errno.EACCES, f"{path} {exposure.what}")


def _read_address(path: Path) -> tuple[bytes, int, int]:
    with open(path, "rb") as file:
        _check_private(file.fileno(), path)
        data = read_at(file.fileno(), _ADDRESS.size, 0) if is_claimed(file.fileno()) else b""
    if len(data) != _ADDRESS.size:
        raise ConnectionRefusedError(errno.ECONNREFUSED, "no process listens")
    return _ADDRESS.unpack(data)


def _remove_stale_files(directory: Path) -> None:
    """Removes the files of listeners that ended long ago. Removing them at once would race with a successor."""
    for path in directory.iterdir():
        with suppress(OSError):
            if not path.suffix and path.stat().st_mtime < time.time() - _STALE_AGE_S:
                with open(path, "rb") as file:
                    is_stale = not is_claimed(file.fileno())
                if is_stale:
                    _remove(path.with_suffix(".sock"))
                    _remove(path)
