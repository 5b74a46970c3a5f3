"""Finds the network interface of this machine's default route."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

from paceline.system.operating_system import IS_LINUX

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
