"""The shared memory of ``run.sum`` and ``run.mean``.

    words     the number of finished sums; 1 + the initial size of the file in which the run saves all results
    workers   for each worker: 16 words about its last call
    texts     for each worker: its last call as text, for error messages
    slots     for each worker: the numbers that it adds
    totals    the last two results, each with the size of the file and the number of each worker's last finished call

A worker writes its numbers, raises its number of calls, and waits. The worker that completes the sum writes the result
over the older one, then raises the number of finished sums. The next sum cannot be completed before all workers in this
sum have read the result.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from paceline.core.memory.atomics import ordered
from paceline.protocol.reduce_participants import SumCall
from paceline.system.segment import Memory, page_up

MAX_BYTES = 1 << 16  # the most bytes that a worker can add in one call
_TEXT_BYTES = 256
_LINE = 16  # number of 64-bit words that describe each worker's last call
_CALLED, _PLACE, _EPOCH, _TRAINS, _INTEGERS, _OTHERS, _SINCE, _DEATHS, _TEXT = range(9)


@dataclass(frozen=True)
class Numbers:
    """The numbers that a worker passes to ``run.sum``, or their total. ``others``: the floating-point numbers."""

    integers: npt.NDArray[np.int64]
    others: npt.NDArray[np.float64]

    def __add__(self, more: Numbers) -> Numbers:
        return Numbers(self.integers + more.integers, self.others + more.others)

    def __sub__(self, less: Numbers) -> Numbers:
        return Numbers(self.integers - less.integers, self.others - less.others)

    @property
    def zeros(self) -> Numbers:
        return Numbers(np.zeros_like(self.integers), np.zeros_like(self.others))

    @property
    def size_bytes(self) -> int:
        return 8 * (len(self.integers) + len(self.others))

    @property
    def halves(self) -> tuple[Numbers, Numbers]:
        i, o = len(self.integers) // 2, len(self.others) // 2
        return Numbers(self.integers[:i], self.others[:o]), Numbers(self.integers[i:], self.others[o:])

    def joined(self, more: Numbers) -> Numbers:
        integers = np.concatenate((self.integers, more.integers))
        return Numbers(integers, np.concatenate((self.others, more.others)))

    def to_bytes(self) -> bytes:
        return self.integers.tobytes() + self.others.tobytes()

    @staticmethod
    def of(data: bytes | memoryview, integers: int, others: int) -> Numbers:
        """Copies the numbers out of ``data``, which holds ``integers`` int64 values, then ``others`` float64 values."""
        whole = np.frombuffer(data, np.int64, integers)
        return Numbers(whole.copy(), np.frombuffer(data, np.float64, others, 8 * integers).copy())


class SumsMemory:
    """The shared memory of ``run.sum``, mapped into this process. ``workers``: the run's maximum number of workers."""

    def __init__(self, memory: Memory, workers: int) -> None:
        data = memoryview(memory)
        words, texts = ordered(data.cast("Q")), 8 * _LINE * (1 + workers)
        self._words = words[:_LINE]
        self._lines = [words[_LINE * (1 + worker) : _LINE * (2 + worker)] for worker in range(workers)]
        self._texts = [data[texts + worker * _TEXT_BYTES :][:_TEXT_BYTES] for worker in range(workers)]
        slots, totals = _starts(workers)
        self._slots = [data[slots + worker * MAX_BYTES :][:MAX_BYTES] for worker in range(workers)]
        # Two buffers, used in turn for the sums. Each has a header (the size of the results file, then the number of
        # each worker's last finished call) and the summed values.
        starts = (totals, totals + _total_bytes(workers))
        self._totals = [(words[start // 8 :][: 1 + workers], data[start + 8 * (1 + workers) :]) for start in starts]

    @property
    def count(self) -> int:
        return self._words[0]

    def set_file_size(self, size_bytes: int) -> None:
        """Records the initial size of the file in which the run saves all results. Call this under the run's lock."""
        self._words[1] = self._words[1] or size_bytes + 1

    @property
    def file_end(self) -> int:
        return self._last[0][0] if self.count else self._words[1] - 1

    @property
    def _last(self) -> tuple[memoryview[int], memoryview]:
        return self._totals[self.count % 2]

    # --- a worker's call ---

    def come(self, worker: int, call: SumCall, text: str, own: Numbers) -> None:
        """Records a worker's call of ``run.sum``. From now on the worker waits for the result."""
        said, line = text.encode()[:_TEXT_BYTES], self._lines[worker]
        self._slots[worker][: own.size_bytes] = own.to_bytes()
        self._texts[worker][: len(said)] = said
        fields = (call.place, call.epoch, call.trains, len(own.integers), len(own.others))
        for field, value in enumerate(fields, _PLACE):
            line[field] = value
        line[_TEXT] = len(said)
        line[_CALLED] += 1

    def call(self, worker: int) -> SumCall | None:
        """Returns the call of ``run.sum`` whose result the worker waits for, or None."""
        place, epoch, trains = self._lines[worker][_PLACE : _PLACE + 3]
        return SumCall(place, epoch, bool(trains)) if self.waits(worker) else None

    def waits(self, worker: int) -> bool:
        return self._lines[worker][_CALLED] > self._last[0][1 + worker]

    def take_back(self, worker: int) -> None:
        """Removes a dead worker's unfinished call of ``run.sum``. Call this method under the run's lock."""
        self._lines[worker][_CALLED] = self._last[0][1 + worker]

    def text(self, worker: int) -> str:
        return bytes(self._texts[worker][: self._lines[worker][_TEXT]]).decode(errors="replace")

    def numbers(self, worker: int) -> Numbers:
        return self._read(self._slots[worker], worker)

    # --- workers that join a running job ---

    def since(self, worker: int, deaths: int) -> int | None:
        """Returns the first epoch whose ``run.sum`` calls include the worker; None if not set since its last death."""
        line = self._lines[worker]
        return line[_SINCE] if line[_DEATHS] == deaths else None

    def set_since(self, worker: int, deaths: int, epoch: int) -> None:
        """Sets the first epoch whose ``run.sum`` calls include the worker, valid until the worker dies again. Call this
        method under the run's lock."""
        self._lines[worker][_SINCE], self._lines[worker][_DEATHS] = epoch, deaths

    # --- totals ---

    def publish(self, members: tuple[int, ...], total: Numbers, end: int) -> None:
        """Sends the result ``total`` to the workers ``members``. Call this method under the run's lock."""
        before, (words, data) = self._last[0], self._totals[(self.count + 1) % 2]
        for worker, line in enumerate(self._lines):
            words[1 + worker] = line[_CALLED] if worker in members else before[1 + worker]
        words[0] = end
        data[: total.size_bytes] = total.to_bytes()
        self._words[0] += 1

    def answer(self, worker: int) -> Numbers:
        return self._read(self._last[1], worker)

    def _read(self, data: memoryview, worker: int) -> Numbers:
        """Reads as many numbers from ``data`` as the worker added in its last call of ``run.sum``."""
        return Numbers.of(data, self._lines[worker][_INTEGERS], self._lines[worker][_OTHERS])


def size_bytes(workers: int) -> int:
    return _starts(workers)[1] + 2 * _total_bytes(workers)


def by_place(workers: int) -> tuple[tuple[int, int, int], ...]:
    """Returns where the workers' input numbers are in this memory: (offset, bytes per worker, number of workers)."""
    return ((_starts(workers)[0], MAX_BYTES, workers),)


def _starts(workers: int) -> tuple[int, int]:
    """Returns the byte offsets of the workers' numbers and of the results."""
    slots = page_up(8 * _LINE * (1 + workers) + workers * _TEXT_BYTES)
    return slots, slots + workers * MAX_BYTES


def _total_bytes(workers: int) -> int:
    return page_up(8 * (1 + workers) + MAX_BYTES)
