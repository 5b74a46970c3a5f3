"""Reads a data set's samples at indices that are the same on all machines, and reduces each field to a number.

An isolated fork reads them, so the worker's RNGs, file positions and data set stay as they are. On a system without
forks a thread reads them, and the worker then restores the RNGs and the data set.
"""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import CodeType
from typing import Any

import msgspec
import numpy as np
import torch

from paceline.core.data.seeds import temporary_seed
from paceline.core.process import file_sharing
from paceline.core.process.input_fingerprints import run_with_time_limit
from paceline.core.process.input_recorder import InputRecorder
from paceline.core.process.run_in_fork import forked_script_copy
from paceline.core.process.source_inputs import RANK_NAME_PATTERN
from paceline.extensions.first_step.dataset_objects import preserve_state
from paceline.extensions.first_step.fork_isolation import isolate_fork
from paceline.protocol.messages import DatasetSamples
from paceline.system.operating_system import CAN_FORK
from paceline.system.process_stats import TimeBudget
from paceline.system.system_calls import wait_readable

_NUM_SAMPLES = 32
_MIN_SAMPLES = 4  # may take _SLOW_FACTOR times the time limit
_SLOW_FACTOR = 8
_MAX_FORKS = 4  # for one data set; each finds the next file that a sample needs from the first machine
_FETCH_TIMEOUT_S = 2.0  # after each fork, for the samples beyond _MIN_SAMPLES
_MAX_FIELDS = 16
_MAX_VALUES = 4096  # of one field
_GOLDEN_RATIO = 0.6180339887498949


class _Reading(msgspec.Struct):
    """One sample. ``sketches``: twice with one seed, then with another; none if the data set has raised an exception.
    ``files``: those that it has opened. ``unresolved_paths``: as in ``FileSharing``."""

    length: int
    sketches: list[dict[int, float]]
    files: list[str] = []
    unresolved_paths: list[str] = []


class SampleReader:
    """Spends about ``timeout_s`` on each reading of a data set."""

    def __init__(self, recorder: InputRecorder, timeout_s: float) -> None:
        self._recorder = recorder
        self._timeout_s = timeout_s
        self.opened_suffixes = set[str]()  # of the files that Python has opened for a sample

    def read_samples(self, dataset: Any) -> DatasetSamples | None:
        """Returns as many samples as there was time for, without the fields that are random; None if there are none."""
        known_names = {*self._recorder.path_by_name}
        readings = self._read_in_forks(dataset) if CAN_FORK else self._read_in_thread(dataset)
        opened = [
            *(self._recorder.path_by_name.keys() - known_names),
            *(file for each in readings for file in each.files),
        ]
        self.opened_suffixes.update(os.path.splitext(name)[1] for name in opened)
        if not readings:
            return None
        valid = [each.sketches for each in readings if each.sketches and not each.unresolved_paths]
        random_keys = {key for first, second, _ in valid for key, _ in first.items() ^ second.items()}
        seeded_keys = {key for first, _, third in valid for key, _ in first.items() ^ third.items()}
        firsts = (each.sketches[0] if each.sketches and not each.unresolved_paths else {} for each in readings)
        return DatasetSamples(
            readings[0].length,
            [{key: value for key, value in first.items() if key not in random_keys} for first in firsts],
            sorted(seeded_keys),
            has_failed=any(not (each.sketches or each.unresolved_paths) for each in readings),
            seeds=(self._recorder.initial_seed, torch.initial_seed()),
        )

    def _read_in_thread(self, dataset: Any) -> list[_Reading]:
        readings = list[_Reading]()
        deadline_s = time.monotonic() + self._timeout_s

        def read() -> Iterator[None]:
            for reading in _iter_readings(dataset):
                readings.append(reading)
                if len(readings) >= _MIN_SAMPLES and time.monotonic() > deadline_s:
                    break
                yield

        with temporary_seed(0), preserve_state(dataset):
            run_with_time_limit(read, self._timeout_s * _SLOW_FACTOR)
        return [*readings]

    def _read_in_forks(self, dataset: Any) -> list[_Reading]:
        """A fork cannot fetch files. So the worker fetches those that a fork has asked for, and forks again."""
        resolved_paths = set[str]()
        for _ in range(_MAX_FORKS):
            readings = self._read_in_fork(dataset)
            deadline_s = time.monotonic() + _FETCH_TIMEOUT_S
            num_resolved = len(resolved_paths)
            for number, reading in enumerate(readings):
                if number < _MIN_SAMPLES or time.monotonic() < deadline_s:
                    file_sharing.current.resolve_for_forks({*reading.unresolved_paths} - resolved_paths)
                    resolved_paths.update(reading.unresolved_paths)
            if len(resolved_paths) == num_resolved:
                break
        for file in (file for each in readings for file in each.files):
            self._recorder.add_file(file)
        return readings

    def _read_in_fork(self, dataset: Any) -> list[_Reading]:
        data = b""
        with suppress(OSError), forked_script_copy() as fork:
            if not fork.pid:
                try:
                    isolate_fork(fork, allow_writes=False, uses_embedding_servers=False)
                    torch.set_num_threads(1)
                    (files := self._recorder.path_by_name).clear()
                    for reading in _iter_readings(dataset):
                        reading.files = [*files.values()]
                        reading.unresolved_paths = file_sharing.current.take_unresolved_paths()
                        files.clear()
                        os.write(fork.pipe_fd, msgspec.json.encode(reading) + b"\n")
                finally:
                    os._exit(0)
            shortest = TimeBudget(self._timeout_s, fork.pid)
            longest = TimeBudget(self._timeout_s * _SLOW_FACTOR, fork.pid)
            while remaining_s := (shortest if data.count(b"\n") >= _MIN_SAMPLES else longest).remaining_s:
                if wait_readable([fork.pipe_fd], remaining_s):
                    if not (chunk := os.read(fork.pipe_fd, 1 << 16)):
                        break
                    data += chunk
        return [msgspec.json.decode(line, type=_Reading) for line in data.split(b"\n")[:-1]]


def _iter_readings(dataset: Any) -> Iterator[_Reading]:
    """The global RNGs get the same seed on all machines. The second reading reveals any other randomness."""
    length = 0 if _uses_rank(dataset) else len(dataset)
    indices = (int(number * _GOLDEN_RATIO % 1 * length) for number in range(_NUM_SAMPLES))
    for index in range(length) if length <= _NUM_SAMPLES else dict.fromkeys(indices):
        sketches = []
        with suppress(Exception):  # the script's data set may raise anything
            sketches = [_sketch_sample(dataset, index, seed) for seed in (index, index, index + length)]
        yield _Reading(length, sketches)


def _uses_rank(dataset: Any) -> bool:
    """True if a data set's attributes or ``__getitem__`` mention the rank, as for the seed of an augmentation."""
    attributes = getattr(dataset, "__dict__", {})
    code = getattr(type(dataset).__getitem__, "__code__", None)
    names = [*attributes, *((*code.co_names, *code.co_freevars) if isinstance(code, CodeType) else ())]
    return any(map(RANK_NAME_PATTERN.search, names)) or ("dataset" in attributes and _uses_rank(attributes["dataset"]))


def _sketch_sample(dataset: Any, index: int, seed: int) -> dict[int, float]:
    with temporary_seed(seed):
        sample = dataset[index]
    return {zlib.crc32(name.encode()): value for name, value in islice(_sketch_fields(sample), _MAX_FIELDS)}


def _sketch_fields(value: Any, name: str = "") -> Iterator[tuple[str, float]]:
    """Yields a number for each field. For floats and pixels it is a sum of positive terms, which rounding hardly
    changes; for texts, labels and tokens it is a checksum."""
    is_sequence = isinstance(value, list | tuple)
    if isinstance(value, str | bytes | os.PathLike):
        text = os.fsencode(value).replace(b"\\", b"/").replace(b"\r\n", b"\n")
        yield name, zlib.crc32(os.path.basename(text) if os.path.isabs(text) else text)
    elif (
        isinstance(value, int | float | torch.Tensor)
        or hasattr(type(value), "__array_interface__")
        or (is_sequence and len(value) > _MAX_FIELDS and isinstance(value[0], int | float))
    ):
        with suppress(TypeError, ValueError, RuntimeError):  # such as a sparse tensor, or an array of objects
            yield name, _sketch_numbers(value)
    elif is_sequence or isinstance(value, Mapping):
        for key, item in enumerate(value) if is_sequence else value.items():
            yield from _sketch_fields(item, f"{name}/{key}")
    elif hasattr(type(value), "__dataclass_fields__"):
        yield from _sketch_fields(getattr(value, "__dict__", None), name)


def _sketch_numbers(value: Any) -> float:
    if isinstance(value, torch.Tensor):
        value = value.detach().double() if value.is_floating_point() else value
    values = np.asarray(value).reshape(-1)
    values = values[:: len(values) // _MAX_VALUES | 1]
    if values.dtype.kind in "iu" and values.dtype.itemsize >= 4:
        return zlib.crc32(values.astype("<i8").tobytes())
    values = np.nan_to_num(values.astype(float)).clip(-1e30, 1e30)
    weights = 1 + np.arange(len(values)) * _GOLDEN_RATIO % 1
    return float((weights * (abs(values) + values / 3)).sum())
