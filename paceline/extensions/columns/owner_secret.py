"""The random secret of a data owner who contributes a table to somebody else's run. The row IDs that the run sees and
the initial weights of the table's sub-model are derived from this secret. So they are the same after a restart, and the
run's owner cannot compute them."""

from __future__ import annotations

import hashlib
import os
import secrets
import shlex
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from paceline.errors import ConfigError, HostError

_BYTES = 32


def own_secret(directory: Path) -> bytes:
    """Reads the secret from ``directory``. Creates the secret on the first call. Raises ConfigError, HostError."""
    path, part = directory / "secret", directory / f"secret.{os.getpid()}.part"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            part.unlink(missing_ok=True)
            with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
                file.write(secrets.token_bytes(_BYTES))
            with suppress(FileExistsError):  # if another process has created the file first, use that file
                os.link(part, path)
            part.unlink()
        found = path.read_bytes()
    except OSError as error:
        raise HostError(f"the data owner's secret cannot be kept in {directory}: {error.strerror}") from None
    if len(found) != _BYTES:
        raise ConfigError(
            f"{path} has {len(found)} bytes, not {_BYTES}",
            why="it is damaged",
            fix=f"rm {shlex.quote(str(path))}   # runs that are not over cannot be resumed then",
        )
    return found


class RowNumbers:
    """A secret permutation that gives each of ``count`` rows a random ID, always the same for the same ``run``. Other
    data owners see only these IDs. The real row positions could leak data: the table may be sorted by a column such as
    debt."""

    def __init__(self, count: int, secret: bytes, run: str) -> None:
        # Uses SHAKE-256 because the RNGs of torch and numpy are predictable: later outputs can be computed from earlier
        # ones.
        stream = hashlib.shake_256(secret + run.encode()).digest(8 * count)
        self._places = torch.from_numpy(np.argsort(np.frombuffer(stream, np.uint64), kind="stable"))
        self._numbers = torch.empty_like(self._places)
        self._numbers[self._places] = torch.arange(count)

    def numbers_of(self, places: Tensor) -> Tensor:
        """Converts row positions in the table to the random row IDs that other data owners see; -1 stays -1."""
        return _looked_up(self._numbers, places)

    def places(self, numbers: Tensor) -> Tensor:
        """Converts random row IDs back to row positions; -1 stays -1. Raises IndexError for an unknown ID."""
        return _looked_up(self._places, numbers)


def _looked_up(table: Tensor, at: Tensor) -> Tensor:
    if len(at) and int(at.max()) >= len(table):
        raise IndexError(f"row {int(at.max())} was asked for; the table has {len(table)}")
    return torch.where(at < 0, -1, table[at.clamp(min=0)])
