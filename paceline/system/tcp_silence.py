"""Asks the kernel which hosts have stopped acknowledging TCP segments, as ``ss -ti`` does (sock_diag(7)).

The kernel of a busy host acknowledges segments even if no process reads them. Even on a saturated link, segments keep
arriving on at least one connection. So a host from which nothing arrives on any connection is down or cut off.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv6Address, ip_address

from paceline.system.operating_system import IS_LINUX

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST_FLAGS = 0x301
_TCP_ESTABLISHED = 1
_INET_DIAG_INFO = 2
_MESSAGE_HEADER = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence number, port
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, attributes, states
_CONNECTION = struct.Struct("=24x16s32x")  # inet_diag_msg: the peer's address
_ATTRIBUTE_HEADER = struct.Struct("=HH")  # rtattr: length, type
_TCP_INFO = struct.Struct("=24xI24xII")  # tcp_info: unacknowledged segments, ms since the last data and the last ACK
_TIMEOUT_S = 1.0


def find_unresponsive_addresses(silence_s: float) -> set[str]:
    """Returns the IP addresses that owe this host an acknowledgement, and from which no TCP connection has received
    anything for ``silence_s``. Returns an empty set if the kernel does not report this, as in some sandboxes."""
    awaited = set[str]()
    responsive = set[str]()
    try:
        for family in (socket.AF_INET, socket.AF_INET6):
            for address, tcp_info in _established_connections(family):
                num_unacked, *ages_ms = _TCP_INFO.unpack_from(tcp_info)
                if min(ages_ms) < 1000 * silence_s:
                    responsive.add(address)
                elif num_unacked:
                    awaited.add(address)
    except (OSError, struct.error):
        return set()
    return awaited - responsive


def is_connection_unresponsive(sock: socket.socket, silence_s: float) -> bool:
    """Like ``find_unresponsive_addresses`` for one connection, as for a host that shares its address behind NAT."""
    if not IS_LINUX:
        return False
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        num_unacked, *ages_ms = _TCP_INFO.unpack_from(info)
    except (OSError, struct.error):
        return False
    return bool(num_unacked and min(ages_ms) >= 1000 * silence_s)


def _established_connections(family: int) -> Iterator[tuple[str, bytes]]:
    """Yields the peer's address and the ``struct tcp_info`` of each connection in this network namespace."""
    if not IS_LINUX:
        return
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), 1 << _TCP_ESTABLISHED)
    header = _MESSAGE_HEADER.pack(_MESSAGE_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST_FLAGS, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as sock:
        sock.settimeout(_TIMEOUT_S)
        sock.send(header + request)
        while True:
            for kind, message in _split_records(sock.recv(1 << 16), _MESSAGE_HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # the end of the list, or an error
                    return
                (packed,) = _CONNECTION.unpack_from(message)
                address = ip_address(packed[:4] if family == socket.AF_INET else packed)
                if isinstance(address, IPv6Address):
                    address = address.ipv4_mapped or address
                attributes = dict(_split_records(message[_CONNECTION.size :], _ATTRIBUTE_HEADER))
                if _INET_DIAG_INFO in attributes:
                    yield str(address), attributes[_INET_DIAG_INFO]


def _split_records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yields the type and the content of netlink's messages or attributes, which are aligned to 4 bytes."""
    offset = 0
    while offset < len(data):
        size_bytes, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + size_bytes]
        offset += max(size_bytes + 3 & ~3, header.size)
