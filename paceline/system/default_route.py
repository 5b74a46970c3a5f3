"""Finds the network interface of this machine's default route, and explains a missing route."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress
from pathlib import Path

from paceline.system.operating_system import IS_LINUX, SYSTEM_NAME

_UNASSIGNED_ADDRESS = ("192.0.2.1", 9)  # reserved for documentation (RFC 5737), so only a default route leads there


def find_default_interface() -> str | None:
    with suppress(OSError):
        if IS_LINUX:
            return parse_default_interface(Path("/proc/net/route").read_text(encoding="utf-8"))
        import psutil  # imported here, because the import is slow

        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.connect(_UNASSIGNED_ADDRESS)  # only looks up the route, and sends nothing
            address = sock.getsockname()[0]
        for name, entries in psutil.net_if_addrs().items():
            if any(entry.address == address for entry in entries):
                return str(name)
    return None


def parse_default_interface(routes: str) -> str | None:
    """``routes`` is the text of /proc/net/route."""
    fields = [line.split() for line in routes.splitlines()[1:]]
    candidates = [
        (int(columns[6]), columns[0])
        for columns in fields
        if len(columns) >= 8 and columns[1] == columns[7] == "00000000"
    ]
    return min(candidates)[1] if candidates else None


def find_permission_fix(connection_error: str) -> str:
    """Returns advice if this error may mean that the system denies this program the local network; else "". macOS 15
    and later report that as a missing route."""
    if SYSTEM_NAME != "macOS" or os.strerror(errno.EHOSTUNREACH).lower() not in connection_error.lower():
        return ""
    return (
        "allow the app that runs this command in System Settings > Privacy & Security > Local Network, "
        "or use Apple's Terminal"
    )
