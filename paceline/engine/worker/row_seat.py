"""Does for a worker with a ``paceline.Embedding`` what needs the coordinator's host: reads the steps that row servers
must repeat, and exchanges the servers' addresses. ``embeddings/servers/worker_tables.py`` is the script's side."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from paceline.engine.exchange.exchange import Exchange
from paceline.engine.exchange.recent_steps import recent_steps
from paceline.engine.process.context import Context
from paceline.engine.process.program import ROWS
from paceline.errors import ConfigError, HostError
from paceline.memory.board import Aborted
from paceline.protocol import messages
from paceline.protocol.applied_steps import RecentSteps

_NAME = re.compile(r"[a-z]{1,20}(-[0-9]{1,6})?")
_VALUE_BYTES = 1 << 20


class RowCalls(Protocol):
    """The part of a seat for embeddings on row servers."""

    def agree(self, name: str, value: bytes) -> bytes:
        """Returns the first value that any worker of this run has given for ``name``; empty if there is none yet.
        An empty ``value`` only asks."""

    def follow_steps(self, index: int) -> int:
        """Declares that optimizer ``index`` has embeddings. Returns how many processes this worker has had before."""

    def serve_rows(self, told: bytes) -> None:
        """Tells the launcher where the row servers are, and which tables they have."""

    def new_steps(self, index: int) -> RecentSteps:
        """Returns the steps of optimizer ``index`` since the last call, as far as a row server may lack them."""


class RowSeat(RowCalls):
    def __init__(self, context: Context, exchanges: Sequence[Exchange]) -> None:
        self._context, self._exchanges = context, exchanges
        self.followed = dict[int, int]()  # optimizer with embeddings -> the last step that ``new_steps`` has returned

    def agree(self, name: str, value: bytes) -> bytes:
        if not _NAME.fullmatch(name) or len(value) > _VALUE_BYTES:
            raise ConfigError(f"received {len(value)} bytes for {name[:50]!r}, which row servers have no use for")
        if self._context.board.abort:
            raise Aborted("the run is being stopped")
        path = self._context.directory / ROWS / name
        try:
            if value and not path.exists():
                path.parent.mkdir(mode=0o700, exist_ok=True)  # it has the servers' key
                with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as file, suppress(FileExistsError):
                    file.write(value)
                    os.link(file.name, path)
            return path.read_bytes() if path.exists() else b""
        except OSError as error:
            raise HostError(f"cannot write to {path.parent}: {error.strerror}", fix="--run-dir DIR") from None

    def follow_steps(self, index: int) -> int:
        if index >= len(self._exchanges):
            raise ConfigError(f"worker {self._context.rank} named exchange {index}, which does not exist")
        self.followed.setdefault(index, 0)
        return self._context.board.deaths[self._context.rank]

    def serve_rows(self, told: bytes) -> None:
        self._context.channel.send(messages.RowServers(told))

    def new_steps(self, index: int) -> RecentSteps:
        recent = recent_steps(self._exchanges[index], self.followed[index])
        self.followed[index] = recent.number
        return recent
