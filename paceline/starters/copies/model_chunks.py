"""Finds the chunks of a checkpoint's model.safetensors that an earlier checkpoint has too, such as frozen layers.

The receiver of a checkpoint lists the hashes of its newest model's chunks, and the sender refers to those chunks in
place of their bytes. The file's SHA-256 in the manifest verifies the result.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec

from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.checkpoint.safetensors import InvalidFileError, read_tensor_ranges
from paceline.errors import HostError
from paceline.protocol.messages import NonNegativeInt

MODEL_FILE = "model.safetensors"
MODEL_CHUNK_BYTES = 1 << 20
_MIN_TENSOR_BYTES = 1 << 16  # smaller tensors share chunks with their neighbours
_MAX_LISTED_CHUNKS = 300_000  # their list fits into one message
_MIN_HASHED_BYTES_PER_S = 10e6
_RESPONSE_TIMEOUT_S = 120.0


class ListModelChunks(msgspec.Struct, frozen=True, tag=17):
    """Asks the receiver for ``ModelChunksListed``, before a checkpoint is announced."""


class ModelChunksListed(msgspec.Struct, frozen=True, tag=18):
    """Lists the chunks of the receiver's ``StoredModel``."""

    offset_by_hash: dict[str, NonNegativeInt] = {}


class ReusedModelChunk(msgspec.Struct, frozen=True, tag=19):
    """Stands for a chunk of the arriving model, which the receiver's listed model has at ``stored_offset``."""

    offset: NonNegativeInt
    stored_offset: NonNegativeInt
    size_bytes: Annotated[int, msgspec.Meta(ge=1, le=MODEL_CHUNK_BYTES)]


class StoredModel:
    """Keeps a receiver's model file open, to take chunks from it even after its checkpoint is deleted."""

    def __init__(self) -> None:
        self._file: BinaryIO | None = None
        self._size_bytes = 0
        self._close_file: Callable[[], object] = lambda: None

    def open_newest(self, run_directory: Path) -> None:
        """Switches to the model of the run's newest checkpoint, unless it lacks the base or cannot be opened."""
        with suppress(OSError, HostError):
            for checkpoint in CheckpointStore(run_directory).list_checkpoint_paths()[-1:]:
                size_bytes = (checkpoint / MODEL_FILE).stat().st_size
                if not lacks_frozen_base(size_bytes, self._size_bytes):
                    self._file = (checkpoint / MODEL_FILE).open("rb")
                    self._size_bytes = size_bytes
                    self._close_file()
                    self._close_file = weakref.finalize(self, self._file.close)

    def list_chunks(self, run_directory: Path) -> ModelChunksListed:
        """Calls ``open_newest``, and hashes the model. Lists nothing if it cannot be read."""
        self.open_newest(run_directory)
        if self._file is not None:
            with suppress(OSError):
                chunks = itertools.islice(iter_model_chunks(self._file), _MAX_LISTED_CHUNKS)
                return ModelChunksListed({hash_chunk(data): offset for offset, data in chunks})
        return ModelChunksListed()

    def read(self, chunk: ReusedModelChunk) -> bytes:
        """Returns the bytes that ``chunk`` stands for. Bytes that cannot be read are zeros, so that the checkpoint is
        refused like any other damaged one."""
        data = b""
        if self._file is not None:
            with suppress(OSError):
                data = os.pread(self._file.fileno(), chunk.size_bytes, chunk.stored_offset)
        return data.ljust(chunk.size_bytes, b"\0")


def lacks_frozen_base(size_bytes: int, earlier_size_bytes: int) -> bool:
    """True if a model is far smaller than an earlier one. A remote worker's proxy saves only trained parameters, and
    the next checkpoint may have the frozen ones again."""
    return 2 * size_bytes < earlier_size_bytes


def listing_timeout_s(model_bytes: int) -> float:
    return _RESPONSE_TIMEOUT_S + model_bytes / _MIN_HASHED_BYTES_PER_S


def iter_model_chunks(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yields a whole file as (offset, bytes). Each large tensor has its own chunks, which stay the same if the tensor
    moves in the file."""
    size_bytes = os.fstat(file.fileno()).st_size
    boundaries = {0, size_bytes}
    with suppress(InvalidFileError):
        for start, stop in read_tensor_ranges(file):
            if 0 <= start <= stop - _MIN_TENSOR_BYTES and stop <= size_bytes:
                boundaries |= {start, stop}
    for start, stop in itertools.pairwise(sorted(boundaries)):
        for offset in range(start, stop, MODEL_CHUNK_BYTES):
            yield offset, os.pread(file.fileno(), min(MODEL_CHUNK_BYTES, stop - offset), offset)


def hash_chunk(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]
