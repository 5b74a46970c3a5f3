"""Saves and loads the sub-model that a data owner trains on its own table, as part of somebody else's run.

The run's weights file does not contain the sub-model's parameters, only the ID of their safetensors file (``mark``, a
keyed hash of the content). Each file is named after the run and the ID. The data owner cannot know which of its files
are still referred to, so it deletes a file only if no run has used the file for a year.
"""

from __future__ import annotations

import hashlib
import math
import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from paceline.core.checkpoint import safetensors
from paceline.core.checkpoint.saved_scalings import as_notes, read_scalings
from paceline.core.params.flat_layout import DTYPES, dtype_name
from paceline.core.process.table_scalings import SavedScaling
from paceline.errors import ConfigError, HostError
from paceline.network.tensor_bytes import as_bytes

MARK_BYTES = 16
_UNUSED_S = 365 * 24 * 3600


class ModelParts:
    """The parameter files that a data owner keeps in ``directory``. A file's ID is a hash of its content, keyed with
    ``secret``, so the ID reveals nothing about the parameters."""

    def __init__(self, directory: Path, secret: bytes) -> None:
        self.directory, self._secret = directory, secret

    def keep(self, run: str, tensors: Mapping[str, Tensor], scalings: Sequence[SavedScaling] = ()) -> bytes:
        """Saves the parameters in a file, unless an equal file exists. Returns the file's ID. Raises HostError.

        ``run``: the run's name, which is untrusted because another data owner may have chosen it. ``scalings``: how the
        table's columns were normalized; saved in the same file.
        """
        group = {
            name: safetensors.Tensor(dtype_name(tensor.dtype, name), tuple(tensor.shape), as_bytes(tensor.cpu()))
            for name, tensor in tensors.items()
        }
        seal = hashlib.blake2b(key=self._secret, digest_size=MARK_BYTES)
        pieces = safetensors.to_pieces("the party's part", group, as_notes({"": list(scalings)}))
        for piece in pieces:
            seal.update(piece)
        mark = seal.digest()
        if (known := self._path(mark)) is not None:
            os.utime(known)  # marks the file as used now, so that ``delete_unused`` keeps it
            return mark
        path = self.directory / f"{re.sub(r'[^A-Za-z0-9_-]', '_', run)[:100]}-{mark.hex()}.safetensors"
        part = path.with_suffix(f".{os.getpid()}.part")
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            with part.open("wb") as file:
                file.writelines(pieces)
            os.replace(part, path)
        except OSError as error:
            raise HostError(f"the data owner's weights for this model cannot be written: {error.strerror}") from None
        return mark

    def find(self, mark: bytes) -> SavedPart:
        """Returns the saved parameters of the file whose ID is ``mark``. Raises ConfigError if there is no such
        file."""
        path = self._path(mark)
        if path is None:
            raise ConfigError(
                "the data owner's saved weights for this model are missing",
                why="the data owner trained with another --run-dir, or has removed the file",
                fix="run paceline join in the same folder as in training, or train the model again",
            )
        try:
            os.utime(path)  # marks the file as used now, so that ``delete_unused`` keeps it
            tensors = safetensors.parse(path.name, memoryview(path.read_bytes()))
            return SavedPart(tensors, read_scalings(path).get("", []))
        except (OSError, safetensors.InvalidFileError) as error:
            raise ConfigError(f"the data owner's saved weights for this model cannot be read: {error}") from None

    def _path(self, mark: bytes) -> Path | None:
        return next(self.directory.glob(f"*-{mark.hex()}.safetensors"), None) if len(mark) == MARK_BYTES else None


def delete_unused(directory: Path) -> None:
    """Deletes the parameter files and training states in ``directory`` that no run has used for a year."""
    for path in directory.glob("*/*"):
        with suppress(FileNotFoundError):  # another process may have deleted the file already
            if path.stat().st_mtime < time.time() - _UNUSED_S:
                path.unlink()


@dataclass(frozen=True)
class SavedPart:
    _tensors: Mapping[str, safetensors.Tensor]
    scalings: Sequence[SavedScaling]  # how the table's columns were scaled in training

    def copy_to(self, tensors: Mapping[str, Tensor]) -> None:
        """Copies the saved parameters to ``tensors``. Raises ConfigError if names, shapes or dtypes differ."""
        shapes = {name: (dtype, shape) for name, (dtype, shape, _) in self._tensors.items()}
        if shapes != {name: (dtype_name(one.dtype, name), tuple(one.shape)) for name, one in tensors.items()}:
            raise ConfigError(
                "the data owner's net does not fit its saved weights for this model",
                why="the data owner's script has other layers or columns than in training",
                fix="run paceline join with the same script as in training",
            )
        with torch.no_grad():
            for name, (dtype, shape, data) in self._tensors.items():
                if math.prod(shape):
                    tensors[name].copy_(torch.frombuffer(bytearray(data), dtype=DTYPES[dtype]).view(shape))
