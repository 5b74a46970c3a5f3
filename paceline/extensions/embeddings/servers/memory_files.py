"""Creates the memory files for a host's rows. The supervisor holds them, so that they outlive workers and servers.

The kernel frees them when all these processes have ended, however that happens.
"""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress
from pathlib import Path

from paceline.system.host_limits import raise_open_file_limit
from paceline.system.local_sockets import check_peer_user
from paceline.system.socket_frames import receive_frame, send_frame
from paceline.system.system_calls import memfd_create

_REQUEST_TIMEOUT_S = 5.0
_MAX_PATH_BYTES = 4096


class MemoryFileHolder:
    """Listens at the socket ``address``, and serves ``RowDirectory``'s requests for files under ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._fd_by_path = dict[Path, int]()
        self.address = b"\0paceline-rows-" + os.urandom(12).hex().encode()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(self.address)
        self.listener.listen(socket.SOMAXCONN)

    def answer_request(self) -> None:
        """Answers one request. Call this when ``listener`` is readable."""
        with suppress(OSError), self.listener.accept()[0] as sock:
            sock.settimeout(_REQUEST_TIMEOUT_S)
            check_peer_user(sock)
            name = os.fsdecode(bytes(receive_frame(sock, _MAX_PATH_BYTES)))
            code = 0
            try:
                self._create(Path(name)) if name else self._close_deleted()
            except OSError as error:
                code = error.errno or errno.EIO
            send_frame(sock, code.to_bytes(4, "little"))

    def close(self) -> None:
        """Closes this process's descriptors."""
        self.listener.close()
        while self._fd_by_path:
            os.close(self._fd_by_path.popitem()[1])

    def _create(self, path: Path) -> None:
        if not path.is_relative_to(self._directory):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        if not path.is_symlink():
            if path in self._fd_by_path:
                os.close(self._fd_by_path.pop(path))
            fd = memfd_create("paceline-rows")
            self._fd_by_path[path] = fd
            raise_open_file_limit(fd)
            path.symlink_to(f"/proc/{os.getpid()}/fd/{fd}")

    def _close_deleted(self) -> None:
        for path in [path for path in self._fd_by_path if not path.is_symlink()]:
            os.close(self._fd_by_path.pop(path))
