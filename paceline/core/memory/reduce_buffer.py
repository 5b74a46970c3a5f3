"""The shared memory of ``run.sum`` and ``run.mean``.

    words     the number of finished sums; 1 + the initial size of the file in which the run saves all results;
              the current version of the kept values, and its size
    workers   for each worker: 16 words about its last call
    texts     for each worker: its last call as text, for error messages
    slots     for each worker: the numbers that it adds
    totals    the last two results, each with the size of the file and the number of each worker's last finished call
    kept      two versions of the values that workers have left behind (``protocol/parting_sums.py``)

A worker writes its numbers, increments its call count, and waits. The worker that completes the sum overwrites the
older of the two results, then increments the number of finished sums. The next sum cannot be completed before all
workers in this sum have read the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
import numpy.typing as npt

from paceline.core.memory.atomics import atomic_view
from paceline.protocol.parting_sums import KeptSum
from paceline.protocol.reduce_participants import ReduceCall
from paceline.system.segment import MappedMemory, round_up_to_page

MAX_REDUCE_BYTES = 1 << 16  # maximum size of the values that a worker can sum in one call
_TEXT_BYTES = 256
_KEPT_BYTES = 1 << 16
_KEPT_SLACK_BYTES = 8  # for each kept value, since the number of its sum grows
_WORDS_PER_CALL = 16  # number of 64-bit words that describe each worker's last call
_NUM_CALLS, _CALL_SITE, _EPOCH, _IS_TRAINING, _NUM_INTEGERS, _NUM_FLOATS, _TEXT_LENGTH = range(7)


@dataclass(frozen=True)
class ReduceValues:
    """The numbers that a worker passes to ``run.sum``, or their total."""

    integers: npt.NDArray[np.int64]
    floats: npt.NDArray[np.float64]

    def __add__(self, other: ReduceValues) -> ReduceValues:
        return ReduceValues(self.integers + other.integers, self.floats + other.floats)

    def __sub__(self, other: ReduceValues) -> ReduceValues:
        return ReduceValues(self.integers - other.integers, self.floats - other.floats)

    @property
    def zeros(self) -> ReduceValues:
        return ReduceValues(np.zeros_like(self.integers), np.zeros_like(self.floats))

    @property
    def size_bytes(self) -> int:
        return 8 * (len(self.integers) + len(self.floats))

    @property
    def halves(self) -> tuple[ReduceValues, ReduceValues]:
        i = len(self.integers) // 2
        f = len(self.floats) // 2
        return ReduceValues(self.integers[:i], self.floats[:f]), ReduceValues(self.integers[i:], self.floats[f:])

    def concatenate(self, other: ReduceValues) -> ReduceValues:
        integers = np.concatenate((self.integers, other.integers))
        return ReduceValues(integers, np.concatenate((self.floats, other.floats)))

    def to_bytes(self) -> bytes:
        return self.integers.tobytes() + self.floats.tobytes()

    @staticmethod
    def from_bytes(data: bytes | memoryview, num_integers: int, num_floats: int) -> ReduceValues:
        """Copies the numbers out of ``data``, which holds ``num_integers`` int64 values, then ``num_floats`` float64
        values."""
        integer_values = np.frombuffer(data, np.int64, num_integers)
        return ReduceValues(integer_values.copy(), np.frombuffer(data, np.float64, num_floats, 8 * num_integers).copy())


class ReduceBuffer:
    """The shared memory of ``run.sum``, mapped into this process. ``workers``: the run's maximum number of workers."""

    def __init__(self, memory: MappedMemory, workers: int) -> None:
        data = memoryview(memory)
        words = atomic_view(data.cast("Q"))
        texts = 8 * _WORDS_PER_CALL * (1 + workers)
        self._header = words[:_WORDS_PER_CALL]
        self._call_records = [
            words[_WORDS_PER_CALL * (1 + worker) : _WORDS_PER_CALL * (2 + worker)] for worker in range(workers)
        ]
        self._call_descriptions = [data[texts + worker * _TEXT_BYTES :][:_TEXT_BYTES] for worker in range(workers)]
        slots, totals = _region_offsets(workers)
        self._input_buffers = [
            data[slots + worker * MAX_REDUCE_BYTES :][:MAX_REDUCE_BYTES] for worker in range(workers)
        ]
        # Two buffers, used in turn for the sums. Each has a header (the size of the results file, then the number of
        # each worker's last finished call) and the summed values.
        starts = (totals, totals + _result_buffer_bytes(workers))
        self._result_buffers = [
            (words[start // 8 :][: 1 + workers], data[start + 8 * (1 + workers) :]) for start in starts
        ]
        kept = totals + 2 * _result_buffer_bytes(workers)
        self._kept_buffers = [data[kept + version * _KEPT_BYTES :][:_KEPT_BYTES] for version in range(2)]

    @property
    def num_completed_reductions(self) -> int:
        return self._header[0]

    def record_initial_file_size(self, size_bytes: int) -> None:
        """Records the initial size of the file in which the run saves all results. Call this under the run's lock."""
        self._header[1] = self._header[1] or size_bytes + 1

    @property
    def results_file_size(self) -> int:
        return self._latest_result_buffer[0][0] if self.num_completed_reductions else self._header[1] - 1

    @property
    def _latest_result_buffer(self) -> tuple[memoryview[int], memoryview]:
        return self._result_buffers[self.num_completed_reductions % 2]

    # --- a worker's call ---

    def submit_call(self, worker: int, call: ReduceCall, text: str, values: ReduceValues) -> None:
        """Records a worker's call of ``run.sum``. This marks the worker as waiting for the result."""
        encoded = text.encode()[:_TEXT_BYTES]
        record = self._call_records[worker]
        self._input_buffers[worker][: values.size_bytes] = values.to_bytes()
        self._call_descriptions[worker][: len(encoded)] = encoded
        fields = (call.call_site_id, call.epoch, call.is_training, len(values.integers), len(values.floats))
        for field, value in enumerate(fields, _CALL_SITE):
            record[field] = value
        record[_TEXT_LENGTH] = len(encoded)
        record[_NUM_CALLS] += 1

    def pending_call(self, worker: int) -> ReduceCall | None:
        """Returns the call of ``run.sum`` whose result the worker waits for, or None."""
        call_site, epoch, is_training = self._call_records[worker][_CALL_SITE : _CALL_SITE + 3]
        return ReduceCall(call_site, epoch, bool(is_training)) if self.is_waiting_for_result(worker) else None

    def is_waiting_for_result(self, worker: int) -> bool:
        return self._call_records[worker][_NUM_CALLS] > self._latest_result_buffer[0][1 + worker]

    def cancel_call(self, worker: int) -> None:
        """Removes a dead worker's unfinished call of ``run.sum``. Call this method under the run's lock."""
        self._call_records[worker][_NUM_CALLS] = self._latest_result_buffer[0][1 + worker]

    def call_description(self, worker: int) -> str:
        return bytes(self._call_descriptions[worker][: self._call_records[worker][_TEXT_LENGTH]]).decode(
            errors="replace"
        )

    def read_input(self, worker: int) -> ReduceValues:
        return self._read_values(self._input_buffers[worker], worker)

    # --- values of workers that have left; call these methods under the run's lock ---

    def read_kept_sums(self) -> list[KeptSum]:
        size, version = divmod(self._header[2], 2)
        return msgspec.msgpack.decode(self._kept_buffers[version][:size], type=list[KeptSum]) if size else []

    def write_kept_sums(self, kept: Sequence[KeptSum]) -> None:
        """Keeps the earlier values if these do not fit, or if this process dies meanwhile."""
        data = msgspec.msgpack.encode(kept)
        version = 1 - self._header[2] % 2
        if len(data) + _KEPT_SLACK_BYTES * sum(not each.reduction for each in kept) <= _KEPT_BYTES:
            self._kept_buffers[version][: len(data)] = data
            self._header[2] = 2 * len(data) + version

    # --- totals ---

    def publish_result(self, members: tuple[int, ...], total: ReduceValues, file_size: int) -> None:
        """Sends the result ``total`` to the workers ``members``. Call this method under the run's lock."""
        before = self._latest_result_buffer[0]
        words, data = self._result_buffers[(self.num_completed_reductions + 1) % 2]
        for worker, record in enumerate(self._call_records):
            words[1 + worker] = record[_NUM_CALLS] if worker in members else before[1 + worker]
        words[0] = file_size
        data[: total.size_bytes] = total.to_bytes()
        self._header[0] += 1

    def read_result(self, worker: int) -> ReduceValues:
        return self._read_values(self._latest_result_buffer[1], worker)

    def _read_values(self, data: memoryview, worker: int) -> ReduceValues:
        """Reads as many numbers from ``data`` as the worker passed to its last call of ``run.sum``."""
        return ReduceValues.from_bytes(
            data, self._call_records[worker][_NUM_INTEGERS], self._call_records[worker][_NUM_FLOATS]
        )


def size_bytes(workers: int) -> int:
    return _region_offsets(workers)[1] + 2 * _result_buffer_bytes(workers) + 2 * _KEPT_BYTES


def per_worker_regions(workers: int) -> tuple[tuple[int, int, int], ...]:
    """Returns where the workers' input numbers are in this memory: (offset, bytes per worker, number of workers)."""
    return ((_region_offsets(workers)[0], MAX_REDUCE_BYTES, workers),)


def _region_offsets(workers: int) -> tuple[int, int]:
    """Returns the byte offsets of the workers' numbers and of the results."""
    slots = round_up_to_page(8 * _WORDS_PER_CALL * (1 + workers) + workers * _TEXT_BYTES)
    return slots, slots + workers * MAX_REDUCE_BYTES


def _result_buffer_bytes(workers: int) -> int:
    return round_up_to_page(8 * (1 + workers) + MAX_REDUCE_BYTES)
