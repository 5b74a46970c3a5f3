"""Tells a remote worker which host each worker is on, and lets workers publish values for each other."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from paceline.system.map_via_proc import this_host

_LOOK_S = 0.01


@dataclass(frozen=True)
class Topology:
    """Which host each worker is on. ``hosts``: by rank; empty if all workers are on this host."""

    hosts: Sequence[str] = ()
    store: Any = None  # torch.distributed's key-value store; None if the run has none

    def host(self, rank: int) -> str:
        return self.hosts[rank] if self.hosts else this_host()

    @property
    def are_apart(self) -> bool:
        return len(set(self.hosts)) > 1

    def members(self, rank: int) -> list[int]:
        """Returns the workers of this worker's host, lowest rank first."""
        return [other for other, host in enumerate(self.hosts) if host == self.hosts[rank]]

    @property
    def leads(self) -> list[int]:
        """The lowest rank of each host."""
        return [rank for rank, host in enumerate(self.hosts) if self.hosts.index(host) == rank]

    def tell(self, name: str, value: str) -> None:
        """Publishes a value for all other workers."""
        assert self.store is not None
        self.store.set(name, value)

    def ask(self, name: str, timeout_s: float) -> str:
        """Waits for a value that another worker publishes. Raises TimeoutError."""
        assert self.store is not None
        until_s = time.monotonic() + timeout_s
        while not self.store.check([name]):
            if time.monotonic() > until_s:
                raise TimeoutError(f"no rank has published {name}")
            time.sleep(_LOOK_S)
        return str(self.store.get(name), "utf-8")

    def tell_mirror(self, rank: int, index: int, descriptor: int) -> None:
        """Publishes where this host's workers find the copy of the parameters that they share."""
        self.tell(f"mirror/{rank}/{index}", f"{os.getpid()} {descriptor}")

    def find_mirror(self, lead: int, index: int) -> tuple[int, int] | None:
        """Returns the process ID and file descriptor of the parameters that worker ``lead`` shares with its host, or
        None."""
        name = f"mirror/{lead}/{index}"
        if self.store is None or not self.store.check([name]):
            return None
        pid, descriptor = self.store.get(name).split()
        return int(pid), int(descriptor)
