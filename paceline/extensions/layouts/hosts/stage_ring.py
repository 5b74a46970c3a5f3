"""Connects a worker and its stages, which are on different hosts, in a ring.

    worker --> stage 1 --> stage 2 --> worker        arrows: activations; gradients go the other way

Each stage listens for the process before it, and the last stage also for the worker. Worker 0's stages also listen for
the stages that compute the same layers for other workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from paceline.network.remote_tensor_channel import Address, Connector, RemoteLine
from paceline.protocol.hosts.link_session import InvalidMessage, Peer

_BEFORE, _AFTER, _SIBLING = "before", "after", "sibling"  # roles of a process that connects to a stage


@dataclass(frozen=True)
class StageLines:
    before: RemoteLine
    after: RemoteLine
    siblings: dict[int, RemoteLine]  # in worker 0's stages: other worker's rank -> connection to its matching stage
    server: RemoteLine | None  # connection to worker 0's stage with the same layers; None in worker 0's stages


class StageListener:
    """Listens at ``port`` for the processes that connect to this stage."""

    def __init__(self, connector: Connector, stage: int, host: str, workers: int = 1) -> None:
        self._connector, self._stage, self._before, self._after = connector, stage, RemoteLine(), RemoteLine()
        self._siblings = {} if connector.rank else {worker: RemoteLine() for worker in range(1, workers)}
        self.port = connector.listen((host, 0), "stage", self._accept).port

    def lines(self, stages: Sequence[Address], server: Address | None = None) -> StageLines:
        """Connects to the next stage. Also connects to worker 0's stage if that stage's address, ``server``, is given.
        ``stages``: the addresses of this worker's stages. Raises HostError."""
        if self._stage < len(stages):
            self._after = self._connector.reach(stages[self._stage], _BEFORE)
        there = None if server is None else self._connector.reach(server, _SIBLING)
        return StageLines(self._before, self._after, self._siblings, there)

    def _accept(self, peer: Peer) -> RemoteLine:
        if peer.role == _SIBLING and peer.rank in self._siblings:
            return self._siblings[peer.rank]
        if peer.role not in (_BEFORE, _AFTER):
            raise InvalidMessage(f"{peer} has no place at this stage")
        return self._before if peer.role == _BEFORE else self._after


def reach_stages(connector: Connector, stages: Sequence[Address]) -> tuple[RemoteLine, RemoteLine]:
    """Connects a worker to its first and its last stage. Raises HostError."""
    return connector.reach(stages[0], _BEFORE), connector.reach(stages[-1], _AFTER)
