"""Saves the parameters and optimizer state of a table's sub-model. After each optimizer step, the older of two files is
overwritten, so the replacement of a killed process always finds a complete state. Checkpoints get separate files."""

from __future__ import annotations

import hashlib
import math
import struct
from pathlib import Path
from typing import Any

import msgspec
import torch

from paceline.core.params.flat_layout import DTYPES, dtype_name
from paceline.core.params.packing import Tensors, pack, unpack
from paceline.errors import HostError
from paceline.network.tensor_bytes import as_bytes

_HEAD = struct.Struct("=qq")  # file header: optimizer step (-1 during writing), size of the metadata in bytes
_ALIGNED = 64
# A state file's metadata: the state without its tensors, and each tensor's (name, dtype, shape, byte offset).
_Document = tuple[Any, list[tuple[str, str, tuple[int, ...], int]]]


class PartyState:
    """The saved training states of a table's sub-model in one run. Their folder is named by a hash of the run's name,
    because that name may come from another data owner and is untrusted."""

    def __init__(self, directory: Path, run: str) -> None:
        self._directory = directory / hashlib.sha256(run.encode()).hexdigest()[:16]
        self._directory.mkdir(parents=True, exist_ok=True)
        self._newest = [self._directory / "newest-0", self._directory / "newest-1"]  # the older file first

    def write(self, steps: int, state: Any) -> None:
        """Saves the state after optimizer step ``steps``, over the older of the two alternating files. Raises
        HostError."""
        _write(self._newest[0], steps, state)
        self._newest.reverse()

    def read(self) -> tuple[int, Any] | None:
        found = {path: _read(path) or (-1, None) for path in self._newest}
        self._newest.sort(key=lambda path: found[path][0])
        steps, state = found[self._newest[1]]
        return None if steps < 0 else (steps, state)

    def keep(self, number: int, state: Any, most: int) -> None:
        """Saves ``state`` for the checkpoint of step ``number``. Keeps only the ``most`` newest checkpoint states."""
        _write(self._directory / f"kept-{number}", number, state)
        older = sorted(self._directory.glob("kept-*"), key=lambda path: int(path.name.removeprefix("kept-")))
        for path in older[:-most]:
            path.unlink()

    def kept(self, number: int) -> Any | None:
        found = _read(self._directory / f"kept-{number}")
        return None if found is None else found[1]


def _write(path: Path, steps: int, state: Any) -> None:
    """Overwrites a file without waiting for the disk: if this process is killed, the kernel still writes the data."""
    tensors: Tensors = {}
    document = pack(state, tensors, "")
    places, size = [], 0
    for name, tensor in tensors.items():
        places.append((name, dtype_name(tensor.dtype, name), tuple(tensor.shape), size))
        size += _aligned(tensor.nbytes)
    text = msgspec.msgpack.encode((document, places))
    start = _aligned(_HEAD.size + len(text))
    try:
        path.touch()
        with path.open("r+b") as file:
            file.write(_HEAD.pack(-1, len(text)))
            file.flush()
            file.write(text)
            for (*_, place), tensor in zip(places, tensors.values(), strict=True):
                file.seek(start + place)
                file.write(as_bytes(tensor.cpu()))
            file.seek(0)
            file.write(_HEAD.pack(steps, len(text)))
    except OSError as error:
        raise HostError(
            f"{path.parent} has no room for a file of {(start + size) / 1e6:,.1f} MB: {error.strerror}",
            fix="free some space there",
        ) from None


def _read(path: Path) -> tuple[int, Any] | None:
    """Returns the optimizer step and the state; None if the file is missing, or was not written to the end."""
    data = bytearray(path.read_bytes()) if path.exists() else b""
    steps, size = _HEAD.unpack_from(data) if len(data) >= _HEAD.size else (-1, 0)
    if not size or steps < 0:
        return None
    document, places = msgspec.msgpack.decode(data[_HEAD.size : _HEAD.size + size], type=_Document)
    start, tensors = _aligned(_HEAD.size + size), Tensors()
    for name, dtype, shape, place in places:
        kind, count = DTYPES[dtype], math.prod(shape)
        values = torch.frombuffer(data, dtype=kind, offset=start + place, count=count) if count else torch.empty(0)
        tensors[name] = values.to(kind).view(shape)
    return steps, unpack(document, tensors)


def _aligned(size_bytes: int) -> int:
    return -(-size_bytes // _ALIGNED) * _ALIGNED
