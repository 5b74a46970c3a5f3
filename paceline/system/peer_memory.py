"""Maps the shared memory of another process on this host. Both must belong to the same user.

Linux opens the other process's descriptor through /proc. Elsewhere, a thread of that process sends it on request.
"""

from __future__ import annotations

import os
import struct
import threading
from contextlib import suppress
from functools import cache

from paceline.system import segment
from paceline.system.descriptor_socket import DescriptorSocket
from paceline.system.local_sockets import LocalListener, connect_locally
from paceline.system.operating_system import IS_LINUX
from paceline.system.socket_frames import receive_frame, send_frame

_REQUEST = struct.Struct("<II")  # the requester's process ID, and the descriptor
_TIMEOUT_S = 30.0
_offered_fds = set[int]()


def offer_memory(fd: int) -> tuple[int, int]:
    """Returns the arguments with which other processes can map the memory, while ``fd`` stays open."""
    if not IS_LINUX:
        _offered_fds.add(fd)
        with suppress(OSError):  # then the others cannot map it, and use their own
            _start_serving()
    return os.getpid(), fd


def can_map_process_fd(pid: int, fd: int) -> bool:
    try:
        os.close(_open_process_fd(pid, fd))
    except OSError:
        return False
    return True


def map_process_fd(pid: int, fd: int) -> memoryview:
    """Maps the whole memory that another process has offered, readable and writable. Raises OSError, HostError."""
    local_fd = _open_process_fd(pid, fd)
    try:
        return segment.attach(local_fd)
    finally:
        os.close(local_fd)


def _open_process_fd(pid: int, fd: int) -> int:
    if IS_LINUX:
        return os.open(f"/proc/{pid}/fd/{fd}", os.O_RDWR)
    with connect_locally(f"paceline-memory-{pid}", _TIMEOUT_S)[0] as sock:
        send_frame(sock, _REQUEST.pack(os.getpid(), fd))
        connection = DescriptorSocket(sock)
        while not (descriptors := connection.receive()[1]):
            pass
        return descriptors[0]


@cache
def _start_serving() -> None:
    listener = LocalListener(f"paceline-memory-{os.getpid()}")
    threading.Thread(target=_serve, args=(listener,), name="paceline-memory", daemon=True).start()


def _serve(listener: LocalListener) -> None:
    while True:
        with suppress(OSError, struct.error), listener.accept_own_user() as sock:
            sock.settimeout(_TIMEOUT_S)
            pid, fd = _REQUEST.unpack(receive_frame(sock, _REQUEST.size))
            if fd in _offered_fds:
                DescriptorSocket(sock, pid).send(b"!", [fd])
