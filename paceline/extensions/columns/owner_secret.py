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
from paceline.system.file_io import open_file

_SECRET_BYTES = 32


def load_or_create_secret(directory: Path) -> bytes:
    """Reads the secret from ``directory``. Creates the secret on the first call. Raises ConfigError, HostError."""
    path = directory / "secret"
    temporary_path = directory / f"secret.{os.getpid()}.part"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            temporary_path.unlink(missing_ok=True)
            with open(open_file(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(secrets.token_bytes(_SECRET_BYTES))
            with suppress(FileExistsError):  # if another process has created the file first, use that file
                os.link(temporary_path, path)
            temporary_path.unlink()
        secret = path.read_bytes()
    except OSError as error:
        raise HostError(f"the data owner's secret cannot be kept in {directory}: {error.strerror}") from None
    if len(secret) != _SECRET_BYTES:
        raise ConfigError(
            f"{path} has {len(secret)} bytes, not {_SECRET_BYTES}",
            why="it is damaged",
            fix=f"rm {shlex.quote(str(path))}   # runs that are not over cannot be resumed then",
        )
    return secret


class SecretRowPermutation:
    """A secret permutation that gives each of ``num_rows`` rows a random ID, always the same for the same ``run_name``.
    Other data owners see only these IDs. The real row positions could leak data: the table may be sorted by a column
    such as debt."""

    def __init__(self, num_rows: int, secret: bytes, run_name: str) -> None:
        # Uses SHAKE-256 because the RNGs of torch and numpy are predictable: later outputs can be computed from earlier
        # ones.
        stream = hashlib.shake_256(secret + run_name.encode()).digest(8 * num_rows)
        self._position_by_id = torch.from_numpy(np.argsort(np.frombuffer(stream, np.uint64), kind="stable"))
        self._id_by_position = torch.empty_like(self._position_by_id)
        self._id_by_position[self._position_by_id] = torch.arange(num_rows)

    def positions_to_ids(self, positions: Tensor) -> Tensor:
        """Converts row positions in the table to the random row IDs that other data owners see; -1 stays -1."""
        return _apply_permutation(self._id_by_position, positions)

    def ids_to_positions(self, row_ids: Tensor) -> Tensor:
        """Converts random row IDs back to row positions; -1 stays -1. Raises IndexError for an unknown ID."""
        return _apply_permutation(self._position_by_id, row_ids)


def _apply_permutation(permutation: Tensor, indices: Tensor) -> Tensor:
    if len(indices) and int(indices.max()) >= len(permutation):
        raise IndexError(f"row {int(indices.max())} was asked for; the table has {len(permutation)}")
    return torch.where(indices < 0, -1, permutation[indices.clamp(min=0)])
