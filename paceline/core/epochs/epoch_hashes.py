"""Finds out after which epoch a script saved the checkpoint that it now loads, by comparing parameters.

A script may load its own checkpoint and skip the epochs before that. If a restarted worker's script does so in a
running job, it must not replay the skipped epochs (``fast_forward.py``).
"""

from __future__ import annotations

import os
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch

from paceline.core.data.fingerprint import fingerprint_of_batch
from paceline.core.epochs import reduce_history

NAME = "passes"
_ROW = struct.Struct("=QQQ")  # hash of the parameters, number of the loader, size of the file of ``run.sum`` results


class EpochHashes:
    """A file in the run's ``directory`` with a hash of the parameters after each epoch. Worker 0 writes it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._last: tuple[int, int, int] | None = None

    def record_epoch(self, number: int, loader: int, parameters: Sequence[torch.Tensor]) -> None:
        """Records that epoch ``number`` of the run (from 1) ended with these parameters."""
        self._last = number, mark_of(parameters), loader
        self.write_sums()

    def write_sums(self) -> None:
        """Records that all ``run.sum`` results so far belong to the last epoch, not to the one that now begins."""
        if self._last is None:
            return
        number, mark, loader = self._last
        sums = self._directory / reduce_history.NAME
        row = _ROW.pack(mark, loader, sums.stat().st_size if sums.exists() else 0)
        with suppress(OSError):  # if the disk is full, the script's checkpoint of this epoch is not recognized later
            file = os.open(self._directory / NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
            try:
                os.pwrite(file, row, (number - 1) * _ROW.size)
            finally:
                os.close(file)

    def find(self, mark: int) -> tuple[list[int], int] | None:
        """Finds the epoch that ended with parameters whose hash is ``mark``; None if there is no such epoch.

        Returns the loader of each epoch up to that one, and the size in bytes of the stored ``run.sum`` results then.
        """
        path = self._directory / NAME
        data = path.read_bytes() if path.exists() else b""
        rows = list(_ROW.iter_unpack(data[: len(data) // _ROW.size * _ROW.size]))
        last = max((number for number, row in enumerate(rows) if row[0] == mark), default=None)
        return None if last is None else ([loader for _, loader, _ in rows[: last + 1]], rows[last][2])


def mark_of(parameters: Sequence[torch.Tensor]) -> int:
    """Returns a hash of some values of each parameter."""
    return fingerprint_of_batch([parameter.detach() for parameter in parameters])
