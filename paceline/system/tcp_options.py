"""Sets the options of TCP sockets that only some systems have. Links work without them."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress

from paceline.system.operating_system import IS_LINUX

if IS_LINUX:
    import fcntl
    import termios


def set_ack_timeout(sock: socket.socket, timeout_s: float) -> None:
    """Has the kernel end the connection if sent data stays unacknowledged. Elsewhere, missing heartbeats end it."""
    if IS_LINUX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(timeout_s * 1000))


def set_low_watermark(sock: socket.socket, size_bytes: int) -> None:
    """Lets a reader sleep until this many bytes have arrived."""
    if IS_LINUX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)


def acknowledge_now(sock: socket.socket) -> None:
    """Sends an acknowledgement that the kernel would delay by up to 40 ms (TCP_QUICKACK in tcp(7)). The sender would
    count that time as busy, and so underestimate the link (``tcp_counters.py``)."""
    if IS_LINUX:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)


def allow_port_sharing(sock: socket.socket) -> None:
    """Lets this user's other processes bind the socket's port too."""
    if sys.platform != "win32":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def has_send_room(sock: socket.socket, size_bytes: int) -> bool:
    """True if writing this many bytes is known not to block. Assumes that half of the send buffer is usable, since the
    kernel uses the rest for bookkeeping."""
    if IS_LINUX:
        with suppress(OSError, ValueError):  # the socket was closed
            queued = bytearray(4)
            fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, queued)
            capacity = sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2
            return int.from_bytes(queued, sys.byteorder) + size_bytes <= capacity
    return False
