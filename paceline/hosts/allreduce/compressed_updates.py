"""Compresses the average of a period that passes through the coordinator because the hosts' all-reduce has failed.

    each worker's update --encode--> coordinator: average --encode--> the coordinator and all hosts subtract it, decoded

So all hosts keep the same weights to the bit, and a new all-reduce needs no copy of the model. There is no error
feedback, so this serves only the few periods until the hosts regroup.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from paceline.config import Job
from paceline.core.params.average import ACCUMULATION_DTYPES, FlatVectors, LazyAverage, average_flat_range
from paceline.hosts.codecs.codec import Codec
from paceline.hosts.codecs.codec_registry import make_codec
from paceline.network.tensor_inbox import TensorInbox

MAX_PERIODS = 4
_CHUNK_NUMEL = 2**20


def make_update_codec(job: Job) -> Codec | None:
    """Returns None unless the job has a codec and takes plain averages of parameters."""
    is_plain_average = job.pace.averages_parameters and not job.pace.has_outer_step and not job.servers
    return make_codec(job.codec) if is_plain_average else None


def can_compress(dtype: torch.dtype) -> bool:
    """True for the dtypes that an all-reduce and local steps compress. Otherwise, only float32 is compressed."""
    return ACCUMULATION_DTYPES.get(dtype, dtype) == torch.float32


def send_update(codec: Codec, update: FlatVectors, name: str, send: Callable[[str, torch.Tensor], object]) -> None:
    for vector, values in update.items():
        for index, chunk in enumerate(values.split(_CHUNK_NUMEL)):
            send(f"{name}/{vector}/{index}", _encode(codec, chunk))


def receive_update(codec: Codec, update: FlatVectors, name: str, inbox: TensorInbox) -> None:
    """Decodes what ``send_update`` has sent into ``update``. Raises ConfigError."""
    for vector, values in update.items():
        for index, chunk in enumerate(values.split(_CHUNK_NUMEL)):
            size_bytes = codec.encoded_size_bytes(len(chunk)) if can_compress(chunk.dtype) else chunk.nbytes
            _decode(codec, inbox.take(f"{name}/{vector}/{index}", torch.uint8, (size_bytes,)), chunk)


def compute_average(average: LazyAverage, parameters: FlatVectors) -> dict[str, torch.Tensor]:
    return {vector: average_flat_range(average, vector, 0, len(values)) for vector, values in parameters.items()}


def round_update(codec: Codec, update: FlatVectors) -> None:
    """Replaces ``update`` by what its receivers decode."""
    for values in update.values():
        for chunk in values.split(_CHUNK_NUMEL):
            _decode(codec, _encode(codec, chunk), chunk)


def _encode(codec: Codec, values: torch.Tensor) -> torch.Tensor:
    if not can_compress(values.dtype):
        return values.clone().view(torch.uint8)  # a link sends without a copy
    data = torch.zeros(codec.encoded_size_bytes(len(values)), dtype=torch.uint8, device="cpu")
    codec.encode(values.float(), data)
    return data


def _decode(codec: Codec, data: torch.Tensor, values: torch.Tensor) -> None:
    if can_compress(values.dtype):
        codec.decode_as(data, values)
    else:
        values.view(torch.uint8).copy_(data)
