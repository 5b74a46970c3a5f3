"""Finds the address of a Kubernetes job's first pod, and notices when its torchrun has been replaced."""

from __future__ import annotations

import math
import os
import select
import socket
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

_CONNECT_TIMEOUT_S = 2.0
# A lost node closes no connections. With these values, the kernel closes one after 20 s without an answer.
_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 4, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 8}
_DEFAULT_SHUTDOWN_TIMEOUT_S = 30.0  # as in torchrun 2.13


@dataclass(frozen=True)
class FirstPod:
    """The DNS name and the port of torch's store. The name may also resolve to earlier first pods."""

    name: str
    port: int

    def resolve(self) -> list[str]:
        try:
            return [str(info[4][0]) for info in socket.getaddrinfo(self.name, None, type=socket.SOCK_STREAM)]
        except OSError:  # the pod does not exist yet, or no longer exists
            return []

    def find_own_address(self) -> str | None:
        """Returns the address of the name that belongs to this pod, if DNS lists it already."""
        for address in self.resolve():
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
                sock.connect((address, self.port))  # sends nothing, but chooses the source address
                if sock.getsockname()[0] == address:
                    return address
        return None

    def connect(self, excluded: Collection[str] = ()) -> StoreConnection | None:
        """Connects to the first address that answers."""
        addresses = self.resolve()
        for address in addresses:
            if address not in excluded:
                with suppress(OSError):
                    sock = socket.create_connection((address, self.port), _CONNECT_TIMEOUT_S)
                    return StoreConnection(self, sock, addresses)
        return None


class StoreConnection:
    """An idle connection, which ends when the store does. ``known_addresses``: what DNS listed when it was made."""

    def __init__(self, first_pod: FirstPod, sock: socket.socket, known_addresses: Collection[str]) -> None:
        self.address: str = sock.getpeername()[0]
        self.replacement: StoreConnection | None = None
        self._first_pod = first_pod
        self._socket = sock
        self._known_addresses = set(known_addresses)
        self._shutdown_deadline_s = math.inf
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE_OPTIONS.items():
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)

    @property
    def is_open(self) -> bool:
        return not select.select([self._socket], [], [], 0)[0]  # the store sends nothing unasked

    def find_replacement(self) -> bool:
        """Sets ``replacement`` and returns True once a new store answers. The end of this store is not enough: after
        the first pod has succeeded, the script may still have work to do in other pods."""
        if self.replacement is not None:
            return True
        if not self.is_open:
            self.replacement = self._first_pod.connect()
        elif time.monotonic() >= self._shutdown_deadline_s:
            self.replacement = self._first_pod.connect(excluded=self._known_addresses)
        elif not self._known_addresses.issuperset(self._first_pod.resolve()):
            # An evicted pod keeps running beside its replacement, to save and copy its last checkpoint.
            timeout_s = float(os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", _DEFAULT_SHUTDOWN_TIMEOUT_S))
            self._shutdown_deadline_s = min(self._shutdown_deadline_s, time.monotonic() + timeout_s)
        return self.replacement is not None

    def close(self) -> None:
        self._socket.close()
