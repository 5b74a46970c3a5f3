"""Keeps this machine's copy of the run current, by a link to the leader."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from paceline.network.link import Link
from paceline.protocol.hosts.member_table import Address
from paceline.run_lock import is_locked
from paceline.starters.agent.agent_config import AgentConfig
from paceline.starters.agent.agent_links import REPLICATION_LINK_ROLE, AgentLinks
from paceline.starters.copies.replica_writer import ReplicaWriter
from paceline.starters.copies.run_replication import ReplicaReceiver
from paceline.starters.copies.standby_files import STAGING_DIRECTORY

_POLL_INTERVAL_S = 0.2


class ReplicaSource(NamedTuple):
    coordinator_id: tuple[int, int]
    links: AgentLinks
    address: Address | None  # None while this machine leads, or does not hear the leader


class ReplicaFollower(threading.Thread):
    """The agent keeps ``source`` current. ``on_checkpoint`` gets the samples of each checkpoint that has arrived."""

    def __init__(self, config: AgentConfig, source: ReplicaSource, on_checkpoint: Callable[[int], None]) -> None:
        super().__init__(daemon=True)
        self._run_directory = config.run_directory
        self._staging_directory: Path = config.agent_directory / STAGING_DIRECTORY
        self._on_checkpoint = on_checkpoint
        self.source = source
        self.link: Link | None = None
        self.awaits_unlock = False  # True while a ``paceline run`` that has stepped down may write to the directory

    def run(self) -> None:
        linked = self.source
        while True:
            link = self.link
            if link is not None and (link.end_reason is not None or linked[:2] != self.source[:2]):
                link.close(_POLL_INTERVAL_S)
                self.link = None
            elif link is None and not (self.awaits_unlock and is_locked(self._run_directory)):
                linked = self.source
                if linked.address is not None:
                    self.awaits_unlock = False
                    writer = ReplicaWriter(self._run_directory, self._staging_directory)
                    receiver = ReplicaReceiver(writer, self._on_checkpoint)
                    self.link = linked.links.connect(linked.address, REPLICATION_LINK_ROLE, receiver)
            time.sleep(_POLL_INTERVAL_S)

    def close_link(self, timeout_s: float = _POLL_INTERVAL_S) -> None:
        """Waits up to ``timeout_s`` until the last received data is written."""
        if (link := self.link) is not None:
            link.close(timeout_s)
