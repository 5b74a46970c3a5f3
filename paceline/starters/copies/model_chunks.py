"""Finds the chunks of a checkpoint's model.safetensors that an earlier checkpoint has too, such as frozen layers.

The receiver of a checkpoint lists the hashes of its newest model's chunks, and the sender refers to those chunks in
place of their bytes. The file's SHA-256 in the manifest verifies the result.
"""

from __future__ import annotations

import hashlib
import itertools
import os
from collections.abc import Iterator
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
    """Lists the chunks of the model in the receiver's newest checkpoint."""

    offset_by_hash: dict[str, NonNegativeInt] = {}


class ReusedModelChunk(msgspec.Struct, frozen=True, tag=19):
    """Stands for a chunk of the arriving model, which the receiver's newest model has at ``stored_offset``."""

    offset: NonNegativeInt
    stored_offset: NonNegativeInt
    size_bytes: Annotated[int, msgspec.Meta(ge=1, le=MODEL_CHUNK_BYTES)]


def list_model_chunks(run_directory: Path) -> ModelChunksListed:
    """Reads and hashes the model of a run's newest checkpoint. Lists nothing if it cannot be read."""
    with suppress(OSError, HostError), _open_newest_model(run_directory) as file:
        chunks = itertools.islice(iter_model_chunks(file), _MAX_LISTED_CHUNKS)
        return ModelChunksListed({hash_chunk(data): offset for offset, data in chunks})
    return ModelChunksListed()


def listing_timeout_s(model_bytes: int) -> float:
    return _RESPONSE_TIMEOUT_S + model_bytes / _MIN_HASHED_BYTES_PER_S


def read_reused_chunk(run_directory: Path, chunk: ReusedModelChunk) -> bytes:
    """Returns the bytes that ``chunk`` stands for. Bytes that cannot be read are zeros, so that the checkpoint is
    refused like any other damaged one."""
    data = b""
    with suppress(OSError, HostError), _open_newest_model(run_directory) as file:
        data = os.pread(file.fileno(), chunk.size_bytes, chunk.stored_offset)
    return data.ljust(chunk.size_bytes, b"\0")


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


def _open_newest_model(run_directory: Path) -> BinaryIO:
    checkpoints = CheckpointStore(run_directory).list_checkpoint_paths()
    if not checkpoints:
        raise FileNotFoundError(run_directory)
    return (checkpoints[-1] / MODEL_FILE).open("rb")
