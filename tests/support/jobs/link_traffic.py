"""Records what the links of a job carry. It counts where frames are written, apart from the run's own statistics."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from paceline.network.link import Link
from paceline.protocol.hosts.link_session import PeerIdentity


class LinkTraffic:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._frames: list[tuple[PeerIdentity, PeerIdentity, int]] = []  # sender, receiver, bytes
        write_frame = Link._write_frame

        def record_and_write(link: Link, frame: Any) -> None:
            body, payload = frame.content
            self._frames.append((link.settings.identity, link.peer, len(body) + len(payload or b"")))
            write_frame(link, frame)

        monkeypatch.setattr(Link, "_write_frame", record_and_write)

    def clear(self) -> None:
        self._frames.clear()

    def count_bytes(self, hosts: Sequence[str]) -> dict[str, list[int]]:
        """Returns the bytes that each host has sent to other hosts, and received from them. ``hosts``: by rank."""
        counts = {host: [0, 0] for host in hosts}
        for *ends, size_bytes in self._frames:
            sender, receiver = ("" if end.role == "proxy" else hosts[end.rank] for end in ends)
            if sender != receiver:
                counts[sender][0] += size_bytes
                counts[receiver][1] += size_bytes
        return counts
