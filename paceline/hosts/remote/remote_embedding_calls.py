"""Forwards the control calls of a remote worker's embeddings to its proxy: server addresses and step reports.

The embedding rows go directly between the worker and the servers that store them.
"""

from __future__ import annotations

import msgspec

from paceline.core.process.context import Context
from paceline.core.worker.embedding_runtime import RowCalls
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.paces import MAX_WORKERS
from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.hosts.rpc_methods import Calls


class RemoteRowCalls(RowCalls):
    def __init__(self, proxy: Calls) -> None:
        self._proxy, self._recent = proxy, dict[int, RecentSteps]()

    def agree(self, name: str, value: bytes) -> bytes:
        return self._proxy.agree(name, value)

    def follow_steps(self, index: int) -> int:
        return self._proxy.follow_steps(index)

    def serve_rows(self, told: bytes) -> None:
        self._proxy.serve_rows(told)

    def note_steps(self, recent: dict[int, RecentSteps]) -> None:
        """Records the recent steps of each optimizer, which the proxy reports in every answer."""
        for index, newer in recent.items():
            self._recent[index] = self._recent.get(index, RecentSteps()).followed_by(newer, MAX_WORKERS)

    def new_steps(self, index: int) -> RecentSteps:
        recent = self._recent[index]
        self._recent[index] = RecentSteps(recent.number)
        return recent


def coordinator_address(context: Context) -> str:
    """Returns the address at which other hosts reach the coordinator's host; empty if the run has only this host."""
    role = context.roles.get("worker")
    return "" if role is None else msgspec.msgpack.decode(role.told, type=ProxyEndpoints).host
