"""Reads how much a TCP connection has delivered, and for how long it had data to deliver.

The fields are those of ``struct tcp_info`` in linux/tcp.h of Linux 6.1. The kernel counts the busy time in timer ticks,
from a write until all data is acknowledged.
"""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

from paceline.system.operating_system import IS_LINUX

_TCP_INFO = struct.Struct("=120xQ20xI16xQ16xI")  # tcpi_bytes_acked, tcpi_min_rtt, tcpi_busy_time, tcpi_delivered


class TcpCounters(NamedTuple):
    """Totals since the connection was opened."""

    acked_bytes: int = 0
    busy_s: float = 0.0
    num_segments: int = 0
    min_round_trip_s: float = 0.0


def read_tcp_counters(sock: socket.socket) -> TcpCounters | None:
    """Returns None if the socket is closed, or the kernel lacks these fields."""
    if not IS_LINUX:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        acked_bytes, round_trip_us, busy_us, num_segments = _TCP_INFO.unpack(info)
    except (OSError, struct.error):
        return None
    return TcpCounters(acked_bytes, busy_us / 1e6, num_segments, round_trip_us / 1e6)
