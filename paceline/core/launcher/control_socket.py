"""Sends requests of ``paceline scale`` to a running job, over a Unix socket in the run's directory.

Only the run's user and root can connect. The supervisor of a run on several machines uses the socket too.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from paceline.core.memory.channel import Channel, ChannelClosedError
from paceline.errors import HostError, UsageError
from paceline.protocol import messages
from paceline.protocol.frame import FrameError

SOCKET_FILE_NAME = "control"
_UCRED_STRUCT = struct.Struct("3i")
_TIMEVAL_STRUCT = struct.Struct("ll")
_TIMEOUT_S = 30


class ControlSocket:
    """The launcher's end of the socket for ``paceline scale``. Raises HostError if the socket cannot be created."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / SOCKET_FILE_NAME
        self._client_channels = set[Channel]()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listener.setblocking(False)
        try:
            # When a run is resumed, a killed launcher may have left this socket file.
            self._path.unlink(missing_ok=True)
            with _short_socket_path(directory) as path:
                self._listener.bind(path)
            self._path.chmod(0o600)
            self._listener.listen()
        except OSError as error:
            self._listener.close()
            why = f"no socket can be made in {directory}: {error.strerror}"
            raise HostError("`paceline scale` cannot reach this run", why=why) from None

    def serve_pending_requests(self, handle_request: Callable[[messages.AnyMessage], messages.AnyMessage]) -> None:
        """Answers the requests of ``paceline scale`` that have arrived since the last call."""
        with contextlib.suppress(BlockingIOError, ConnectionError):
            self._add_client_if_authorized(self._listener.accept()[0])
        for client in list(self._client_channels):
            try:
                for message, _ in client.receive_available():
                    client.send(handle_request(message))
            except (ChannelClosedError, FrameError, OSError):
                self._client_channels.remove(client)
                client.close()

    def _add_client_if_authorized(self, client: socket.socket) -> None:
        _, uid, _ = _UCRED_STRUCT.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED_STRUCT.size))
        if uid not in (os.getuid(), 0):
            client.close()
            return
        # Time out if ``paceline scale`` does not read the answer. ``settimeout`` would also delay receiving.
        client.setblocking(True)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL_STRUCT.pack(_TIMEOUT_S, 0))
        self._client_channels.add(Channel(client))

    def close(self) -> None:
        for client in self._client_channels:
            client.close()
        self._listener.close()
        with contextlib.suppress(OSError):
            self._path.unlink()


def send_control_request(directory: Path, request: messages.AnyMessage) -> messages.AnyMessage:
    """Sends a request to the run in ``directory`` and returns the answer. Raises UsageError if the run is over, and
    HostError if the run does not answer."""
    finished_error = UsageError(f"run {directory.name!r} is not running", fix=f"paceline runs show {directory}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.settimeout(_TIMEOUT_S)
        try:
            with _short_socket_path(directory) as path:
                sock.connect(path)
        except (FileNotFoundError, ConnectionRefusedError):
            raise finished_error from None
        except OSError as error:
            what = f"run {directory.name!r} cannot be reached: {error.strerror or error}"
            raise HostError(what, why="the run must be on this machine and belong to the same user") from None
        channel = Channel(sock)
        try:
            channel.send(request)
            return channel.receive()[0]
        except ChannelClosedError:
            raise finished_error from None
        except (OSError, FrameError) as error:
            fix = f"paceline runs show {directory}"
            raise HostError(f"run {directory.name!r} does not answer: {error}", fix=fix) from None


@contextmanager
def _short_socket_path(directory: Path) -> Iterator[str]:
    """Yields a short path to the socket: the kernel accepts at most 107 bytes."""
    directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory_fd}/{SOCKET_FILE_NAME}"
    finally:
        os.close(directory_fd)
