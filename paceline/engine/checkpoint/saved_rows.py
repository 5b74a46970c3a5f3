"""Describes the part of a checkpoint that row servers hold: the rows of embeddings (``embeddings/servers/``)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Annotated, Any, Protocol

import msgspec

from paceline.engine.checkpoint.checkpoints import ROWS
from paceline.engine.checkpoint.safetensors import StreamedFile
from paceline.errors import ConfigError
from paceline.protocol.messages import Number


class SavedRows(msgspec.Struct, frozen=True):
    """A checkpoint's ``rows.json``. ``tables``: the names of their parameters. ``size_bytes``: of all rows."""

    tables: list[str] = []
    servers: Annotated[int, msgspec.Meta(ge=1)] = 1
    size_bytes: Number = 0

    @staticmethod
    def of(documents: Mapping[str, Any]) -> SavedRows:
        """Raises ConfigError."""
        try:
            return msgspec.convert(documents.get(ROWS, {}), SavedRows)
        except msgspec.ValidationError as error:
            raise ConfigError(f"the checkpoint's {ROWS}.json cannot be read: {error}") from None


class RowHolder(Protocol):
    """The launcher's connection to the row servers."""

    def serve(self, told: bytes) -> None:
        """Handles ``messages.RowServers``. Does not block."""

    def files(self, checkpoint: int, saved: SavedRows) -> AbstractContextManager[Mapping[str, StreamedFile]]:
        """Returns the checkpoint's files of rows by their names. These come from the servers while they are read, as
        they were when the checkpoint was made. Raises HostError."""

    def close(self) -> None:
        """Ends the servers."""
