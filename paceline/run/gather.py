"""``run.gather`` and ``run.broadcast``: send values of any size and shape to all workers.

Each call makes two integer all-reduces. The first exchanges each worker's size and checksum; the second sums a buffer
in which each worker fills only its own range. If a worker dies in between, all workers repeat both. So the calls
survive lost workers as ``run.sum`` does, and a restarted script gets the earlier results again.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, chain
from typing import Any
from zlib import crc32

import numpy as np
import numpy.typing as npt
import torch

from paceline.core.memory.reduce_buffer import ReduceValues
from paceline.core.params.packing import TensorsByKey, pack
from paceline.core.params.serialization import deserialize, serialize
from paceline.errors import ConfigError, UsageError
from paceline.paces import MAX_WORKERS
from paceline.run.sum_and_mean import AllReduceFn

# limit on the total size of one call's values, since every result is stored in the run's directory
MAX_TOTAL_BYTES = 256_000_000
_WORD_BYTES = 8


class ObjectCollectives:
    """Implements ``run.gather`` and ``run.broadcast``. ``all_reduce`` is None if the script runs alone. Values are
    serialized even then, so that the results have the same types as in a distributed run."""

    def __init__(self, rank: int, all_reduce: AllReduceFn | None) -> None:
        self._rank = rank
        self._all_reduce = all_reduce

    def gather(self, values: Sequence[Any]) -> Any:
        by_worker = self._all_gather_values("run.gather", values, max_senders=MAX_WORKERS)
        if len(set(map(len, by_worker))) > 1:
            raise UsageError("the workers have called run.gather with different numbers of values")
        gathered = tuple(_concatenate_worker_values(parts) for parts in zip(*by_worker, strict=True))
        return gathered[0] if len(gathered) == 1 else gathered

    def broadcast(self, values: Sequence[Any]) -> Any:
        (received,) = self._all_gather_values("run.broadcast", values, max_senders=1)
        return received[0] if len(received) == 1 else tuple(received)

    def _all_gather_values(self, call_name: str, values: Sequence[Any], *, max_senders: int) -> list[list[Any]]:
        """Returns the ``values`` of the first ``max_senders`` workers that take part, in the order of ranks."""
        payload, device = _serialize_arguments(call_name, values)
        payloads: list[bytes] | None = None if self._all_reduce is not None else []
        while payloads is None:
            payloads = self._all_gather_bytes(call_name, payload, max_senders)
        return [deserialize(data, device) for data in payloads or [payload]]

    def _all_gather_bytes(self, call_name: str, payload: bytes, max_senders: int) -> list[bytes] | None:
        """Returns the payloads of the first ``max_senders`` workers. Returns [] if the script replays a loop, and no
        result is stored for this call. Returns None on all workers if a sender died between the two all-reduces."""
        local_headers = np.zeros(MAX_WORKERS + 1, np.int64)
        local_header = min(len(payload), MAX_TOTAL_BYTES + 1) << 32 | crc32(payload)
        local_headers[[self._rank, -1]] = local_header, 1
        *headers, num_calls = self._all_reduce_int64_array(local_headers, call_name).tolist()
        ranks = [rank for rank, header in enumerate(headers) if header]
        if not ranks or num_calls != len(ranks):
            return []
        senders = ranks[:max_senders]
        sizes = [headers[rank] >> 32 for rank in senders]
        *offsets, total_bytes = accumulate(sizes, initial=0)
        if total_bytes > MAX_TOTAL_BYTES:
            raise UsageError(
                f"{call_name} got more than {MAX_TOTAL_BYTES / 1e6:.0f} MB from all workers together",
                why="every worker receives all of it, and the run's directory keeps it for restarted workers",
                fix="pass only what the metric needs, such as logits.argmax(1); or write files, and call run.barrier()",
            )
        buffer = bytearray(total_bytes + -total_bytes % _WORD_BYTES)
        if self._rank in senders and headers[self._rank] == local_header:
            offset = offsets[senders.index(self._rank)]
            buffer[offset : offset + len(payload)] = payload
        data = self._all_reduce_int64_array(
            np.frombuffer(buffer, np.int64), f"{call_name} of {total_bytes} bytes"
        ).tobytes()
        payloads = []
        for rank, offset, size in zip(senders, offsets, sizes, strict=True):
            received = data[offset : offset + size]
            if crc32(received) != headers[rank] & 0xFFFFFFFF:
                return None
            payloads.append(received)
        return payloads

    def _all_reduce_int64_array(self, words: npt.NDArray[np.int64], call_name: str) -> npt.NDArray[np.int64]:
        assert self._all_reduce is not None
        return self._all_reduce(ReduceValues(words, np.zeros(0)), call_name).integers


def _serialize_arguments(call_name: str, values: Sequence[Any]) -> tuple[bytes, torch.device | None]:
    """Returns the serialized values, and the device of their first tensor that is not on the CPU (None: no such
    tensor)."""
    if not values:
        raise UsageError(f"{call_name} needs a value", fix=f"predictions = {call_name}(predictions)")
    tensors: TensorsByKey = {}
    try:
        document = pack(list(values), tensors, "argument")
    except ConfigError as error:
        raise UsageError(
            f"{call_name} cannot send its values: {error.__cause__}",
            why="it takes numbers, text, dense tensors, arrays of numbers, and lists, tuples and dicts of these",
        ) from None
    if any(tensor.layout != torch.strided for tensor in tensors.values()):
        raise UsageError(f"{call_name} got a sparse tensor", fix=f"{call_name}(tensor.to_dense())")
    devices = (tensor.device for tensor in tensors.values() if tensor.device.type != "cpu")
    return serialize(document, tensors), next(devices, None)


def _concatenate_worker_values(parts: Sequence[Any]) -> Any:
    """Joins tensors, arrays or lists along their first dimension. Other values become a list with one entry per
    worker."""
    try:
        if all(isinstance(part, torch.Tensor) for part in parts):
            filled = [part for part in parts if part.numel()] or parts[:1]  # skip empty tensors, whose dtype may differ
            return torch.cat([torch.atleast_1d(part) for part in filled])
        if all(isinstance(part, np.ndarray) for part in parts):
            return np.concatenate([part for part in parts if part.size] or parts[:1])
    except (RuntimeError, ValueError):
        shapes = ", ".join(str(list(part.shape)) for part in parts)
        raise UsageError(
            f"run.gather cannot concatenate the workers' values, whose shapes are {shapes}",
            why="only the first dimension may differ",
            fix="run.gather([value]) returns a list with each worker's value",
        ) from None
    return list(chain.from_iterable(parts)) if all(isinstance(part, list) for part in parts) else list(parts)
