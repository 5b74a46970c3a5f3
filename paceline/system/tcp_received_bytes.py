"""Asks the kernel how many bytes have arrived on a TCP connection, whether or not they have been read."""

from __future__ import annotations

import ctypes
import socket
import struct
import sys
from contextlib import suppress

from paceline.system.operating_system import IS_LINUX

if sys.platform == "win32":
    from paceline.system.windows_api import load_library

_LINUX_INFO = struct.Struct("=128xQ")  # linux/tcp.h of Linux 6.1: tcp_info.tcpi_bytes_received
_MACOS_INFO = struct.Struct("=88xQ16x")  # netinet/tcp.h, since macOS 10.11: tcp_connection_info.tcpi_rxbytes
_WINDOWS_INFO = struct.Struct("=56xQ24x")  # mstcpip.h, since Windows 10 version 1703: TCP_INFO_v0.BytesIn
_TCP_CONNECTION_INFO = 0x106
_SIO_TCP_INFO = 0xD8000027


def count_received_bytes(sock: socket.socket) -> int:
    """Returns the bytes received since the connection was opened, or 0 if the kernel has no such counter."""
    with suppress(OSError, struct.error):
        if sys.platform == "win32":
            info = ctypes.create_string_buffer(_WINDOWS_INFO.size)  # stays zero if the call fails
            version = ctypes.c_ulong(0)
            num_returned = ctypes.c_ulong()
            load_library("ws2_32").WSAIoctl(
                ctypes.c_size_t(sock.fileno()),
                ctypes.c_ulong(_SIO_TCP_INFO),
                ctypes.byref(version),
                ctypes.sizeof(version),
                info,
                len(info),
                ctypes.byref(num_returned),
                None,
                None,
            )
            return int(_WINDOWS_INFO.unpack(info)[0])
        elif sys.platform == "darwin":
            return _read_tcp_counter(sock, _TCP_CONNECTION_INFO, _MACOS_INFO)
        elif IS_LINUX:
            return _read_tcp_counter(sock, socket.TCP_INFO, _LINUX_INFO)
    return 0


def _read_tcp_counter(sock: socket.socket, option: int, layout: struct.Struct) -> int:
    return int(layout.unpack(sock.getsockopt(socket.IPPROTO_TCP, option, layout.size))[0])
