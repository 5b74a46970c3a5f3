"""Describes where the proxies of remote workers and servers listen, and starts these proxies."""

from __future__ import annotations

import msgspec

from paceline.core.process.process_config import Role

WAITS, CAME, GONE = "waits", "came", "gone"


class ProxyEndpoints(msgspec.Struct, frozen=True):
    """The addresses at which the proxies of remote workers and parameter servers listen, on the coordinator's host.

    Each proxy reports its worker's rank and state to the process that starts workers: WAITS until the worker connects,
    then CAME, or GONE if a lost worker has not reconnected in time. Server 1 has the rank "s1".
    """

    host: str
    ports: tuple[int, ...]  # by rank: the port of each worker's proxy
    job: str  # the job's name, which both ends of a link must send
    starter: int  # the pid of the process that starts workers
    insecure: bool = False
    server_ports: tuple[int, ...] = ()  # by server: its proxy's port; 0 if the server is on the coordinator's host
    come_s: float = 0  # time limit in seconds for a worker's first connection; 0: no limit
    machines: tuple[str, ...] = ()  # by rank: the worker's machine as the user calls it; empty if that is unknown

    def name_of(self, rank: int) -> str:
        """Returns what messages to the user call a worker: ``worker 1 on desktop``."""
        return f"worker {rank} on {self.machines[rank]}" if self.machines else f"worker {rank}"

    def roles(self) -> dict[str, Role]:
        """Returns the functions that the launcher runs instead of workers and servers: their proxies."""
        told = msgspec.msgpack.encode(self)
        return {
            "worker": Role("paceline.hosts.proxy.remote_worker_proxy:run_worker_proxy", told),
            "server": Role("paceline.hosts.servers.remote_server_proxy:stand_for_server", told),
        }
