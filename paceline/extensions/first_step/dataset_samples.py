"""Reads a data set's samples at indices that are the same on all machines, and reduces each field to a number.

An isolated fork reads them, so the worker's RNGs, file positions and data set stay as they are.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import CodeType
from typing import Any

import msgspec
import numpy as np
import torch

from paceline.core.data.seeds import seed_stream
from paceline.core.process.input_recorder import InputRecorder
from paceline.core.process.run_in_fork import forked_script_copy
from paceline.core.process.source_inputs import RANK_NAME_PATTERN
from paceline.extensions.first_step.fork_isolation import isolate_fork
from paceline.protocol.messages import DatasetSamples
from paceline.system.operating_system import CAN_FORK
from paceline.system.process_stats import TimeBudget
from paceline.system.system_calls import wait_readable

_NUM_SAMPLES = 32
_MAX_FIELDS = 16
_MAX_VALUES = 4096  # of one field
_GOLDEN_RATIO = 0.6180339887498949


class _SampleSketchPair(msgspec.Struct):
    """One sample, read twice. ``files``: the files that this has opened."""

    length: int
    first: dict[int, float]
    second: dict[int, float]
    files: list[str]


class SampleReader:
    """Spends at most ``timeout_s`` on all data sets together."""

    def __init__(self, recorder: InputRecorder, timeout_s: float) -> None:
        self._recorder = recorder
        self._remaining_s = timeout_s

    def read_samples(self, dataset: Any) -> DatasetSamples | None:
        """Returns as many samples as there was time for, without the fields that are random; None if there are none."""
        if not (CAN_FORK and self._remaining_s):
            return None
        data = b""
        with suppress(OSError), forked_script_copy() as fork:
            if not fork.pid:
                try:
                    isolate_fork(fork, allow_writes=False, uses_embedding_servers=False)
                    torch.set_num_threads(1)
                    for reading in self._iter_readings(dataset):
                        os.write(fork.pipe_fd, msgspec.json.encode(reading) + b"\n")
                finally:
                    os._exit(0)
            budget = TimeBudget(self._remaining_s, fork.pid)
            while remaining_s := budget.remaining_s:
                if wait_readable([fork.pipe_fd], remaining_s):
                    if not (chunk := os.read(fork.pipe_fd, 1 << 16)):
                        break
                    data += chunk
            self._remaining_s = budget.remaining_s
        readings = [msgspec.json.decode(line, type=_SampleSketchPair) for line in data.split(b"\n")[:-1]]
        for file in (file for each in readings for file in each.files):
            self._recorder.add_file(file)
        random_keys = {key for each in readings for key, _ in each.first.items() ^ each.second.items()}
        sketches = [{key: each.first[key] for key in each.first.keys() - random_keys} for each in readings]
        return DatasetSamples(readings[0].length, sketches) if readings else None

    def _iter_readings(self, dataset: Any) -> Iterator[_SampleSketchPair]:
        """The global RNGs get the same seed on all machines. The second reading reveals any other randomness."""
        length = 0 if _uses_rank(dataset) else len(dataset)
        files = self._recorder.path_by_name
        indices = (int(number * _GOLDEN_RATIO % 1 * length) for number in range(_NUM_SAMPLES))
        for index in range(length) if length <= _NUM_SAMPLES else dict.fromkeys(indices):
            files.clear()
            yield _SampleSketchPair(
                length, _sketch_sample(dataset, index), _sketch_sample(dataset, index), [*files.values()]
            )


def _uses_rank(dataset: Any) -> bool:
    """True if a data set's attributes or ``__getitem__`` mention the rank, as for the seed of an augmentation."""
    attributes = getattr(dataset, "__dict__", {})
    code = getattr(type(dataset).__getitem__, "__code__", None)
    names = [*attributes, *((*code.co_names, *code.co_freevars) if isinstance(code, CodeType) else ())]
    return any(map(RANK_NAME_PATTERN.search, names)) or ("dataset" in attributes and _uses_rank(attributes["dataset"]))


def _sketch_sample(dataset: Any, index: int) -> dict[int, float]:
    seed_stream(0, index)
    return {zlib.crc32(name.encode()): value for name, value in islice(_sketch_fields(dataset[index]), _MAX_FIELDS)}


def _sketch_fields(value: Any, name: str = "") -> Iterator[tuple[str, float]]:
    """Yields a number for each field. For numbers it is a sum of positive terms, which rounding hardly changes."""
    is_sequence = isinstance(value, list | tuple)
    if isinstance(value, str | bytes | os.PathLike):
        text = os.fsencode(value)
        yield name, zlib.crc32(os.path.basename(text) if os.path.isabs(text) else text)
    elif (
        isinstance(value, int | float | torch.Tensor)
        or hasattr(type(value), "__array_interface__")
        or (is_sequence and len(value) > _MAX_FIELDS and isinstance(value[0], int | float))
    ):
        with suppress(TypeError, ValueError, RuntimeError):  # such as a sparse tensor, or an array of objects
            values = np.asarray(value.detach().double() if isinstance(value, torch.Tensor) else value).reshape(-1)
            values = np.nan_to_num(values[:: len(values) // _MAX_VALUES | 1].astype(float)).clip(-1e30, 1e30)
            weights = 1 + np.arange(len(values)) * _GOLDEN_RATIO % 1
            yield name, float((weights * (abs(values) + values / 3)).sum())
    elif is_sequence or isinstance(value, Mapping):
        for key, item in enumerate(value) if is_sequence else value.items():
            yield from _sketch_fields(item, f"{name}/{key}")
    elif hasattr(type(value), "__dataclass_fields__"):
        yield from _sketch_fields(getattr(value, "__dict__", None), name)
