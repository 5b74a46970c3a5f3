"""Divides each global batch among the workers by their speeds, so that all finish at the same time (``--balance``).

A *window* is a global batch: consecutive batches of the epoch, one for each worker. Only the boundaries within a window
move. So every step trains on the same samples as without ``--balance``, and each worker keeps its number of batches.
The first worker that reads a window decides for all workers how it is divided.
"""

from __future__ import annotations

from collections.abc import Callable, MutableSequence, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

if TYPE_CHECKING:  # the launcher imports this module, and does not load numpy
    import numpy as np
    from numpy.typing import NDArray

Sizes: TypeAlias = tuple[int, ...]  # each worker's batch size within one global batch
SizesOf: TypeAlias = Callable[[int], Sizes]  # index of a global batch -> each worker's batch size
# The changes of batch sizes in an epoch: (index of the first global batch, each worker's size). Before the first
# change, all sizes are equal.
Cuts: TypeAlias = tuple[tuple[int, Sizes], ...]

# A worker's speed is measured as the median of at least STEPS step times (FIRST in the first measurement) that span at
# least LASTS_S seconds. So one slow step, or a brief load from another program, does not affect it.
FIRST, STEPS = 10, 20
LASTS_S = 1.0
WEIGHT = 0.3  # smoothing factor of the exponential moving average of step times
CHANGED = 1.25  # the moving average of step times is reset if a measurement differs by this factor
NEAR = 0.3  # minimum relative difference of two batch sizes for fitting step time against batch size
LEAST = 0.25  # at least this fraction of a batch's time is assumed to grow with its size
GAIN = 1.1  # batch sizes change only if that speeds up a step by more than this factor
# Batch sizes are chosen once per this many global batches, since choosing takes a lock and maybe a network round trip.
TOGETHER = 8
CHANGES = 8  # limit on the changes of batch sizes in one epoch


class Cost(NamedTuple):
    """A linear model of a worker's compute time for a batch: ``fixed_s`` plus ``sample_s`` per sample."""

    fixed_s: float
    sample_s: float

    def time_s(self, samples: int) -> float:
        return self.fixed_s + self.sample_s * samples


class Meter:
    """Fits a linear model of one worker's compute time per batch. Until two batch sizes have been measured, assumes
    that the time is proportional to the size.
    """

    def __init__(self) -> None:
        self._steps: dict[int, list[float]] = {}  # batch size -> seconds of each step since the last measurement
        self._began_s = 0.0  # when the first step of the current measurement ended
        self._known: dict[int, float] = {}  # batch size -> seconds; at most two sizes, the latest is last
        self._cost = Cost(0.0, 0.0)

    def add_step_time(self, busy_s: float, size: int, now_s: float) -> Cost | None:
        """Records the compute time of a step with this batch size. Returns a new estimate of the worker's speed once
        enough steps are recorded, otherwise None.
        """
        if not self._steps:
            self._began_s = now_s
        steps = self._steps.setdefault(size, [])
        steps.append(busy_s)
        if len(steps) < (STEPS if self._known else FIRST) or now_s < self._began_s + LASTS_S:
            return None
        self._steps = {}
        time_s = max(sorted(steps)[len(steps) // 2], 1e-9)
        others = [(other, its_s) for other, its_s in self._known.items() if abs(other - size) > NEAR * max(other, size)]
        can_expect = len(others) < len(self._known) or len(others) == 2
        expected_s = self._cost.time_s(size) if can_expect else time_s
        if 1 / CHANGED < time_s / expected_s < CHANGED:
            time_s = WEIGHT * time_s + (1 - WEIGHT) * expected_s
        # If the worker's speed has changed, scale the time stored for the other batch size by the same factor.
        self._known = {other: its_s * time_s / expected_s for other, its_s in others[-1:]} | {size: time_s}
        self._cost = self._line(size, time_s)
        return self._cost

    def _line(self, size: int, time_s: float) -> Cost:
        """Fits a line through the times of the two measured batch sizes. The slope is clamped, since times are
        noisy.
        """
        (other, its_s), *_ = self._known.items()
        sample_s = time_s / size
        if other != size:
            largest = max(other, size)
            least_s = LEAST * self._known[largest] / largest
            sample_s = min(max((time_s - its_s) / (size - other), least_s), sample_s)
        return Cost(time_s - sample_s * size, sample_s)


def divide(total: int, costs: Sequence[Cost]) -> Sizes:
    """Returns how many of ``total`` samples each worker gets, so that the last worker is done as early as possible."""
    least = 2 if total >= 2 * len(costs) else 1  # BatchNorm refuses a single sample

    def done_in(time_s: float) -> list[int]:
        return [max(least, int((time_s - cost.fixed_s) / cost.sample_s)) for cost in costs]

    low, high = 0.0, max(cost.time_s(total) for cost in costs)
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (middle, high) if sum(done_in(middle)) <= total else (low, middle)
    sizes = done_in(low)
    while sum(sizes) < total:
        sizes[min(range(len(costs)), key=lambda worker: costs[worker].time_s(sizes[worker] + 1))] += 1
    return tuple(sizes)


def together(ask: SizesOf) -> SizesOf:
    """Wraps ``ask`` so that it is called once per TOGETHER global batches, which all get the same batch sizes. All
    workers must use this wrapper, so that they ask about the same global batches.
    """
    known: tuple[int, Sizes] | None = None

    def sizes_of(window: int) -> Sizes:
        nonlocal known
        first = window - window % TOGETHER
        if known is None or known[0] != first:
            known = first, ask(first)
        return known[1]

    return sizes_of


def lasts_s(sizes: Sequence[int], costs: Sequence[Cost]) -> float:
    return max(cost.time_s(size) for size, cost in zip(sizes, costs, strict=True))


def move_bounds(bounds: NDArray[np.int64], window: int, sizes: Sizes) -> None:
    """Changes ``bounds``, the epoch's batch boundaries, so that global batch ``window`` is split into ``sizes``. Leaves
    an incomplete last global batch unchanged.
    """
    first, stop = window * len(sizes), (window + 1) * len(sizes)
    if stop < len(bounds) and bounds[stop] - bounds[first] == sum(sizes):
        bounds[first + 1 : stop] = [bounds[first] + before for before in accumulate(sizes[:-1])]


def move_all_bounds(bounds: NDArray[np.int64], cuts: Cuts) -> None:
    """Changes an epoch's batch boundaries by ``cuts``, its recorded changes of per-worker batch sizes."""
    ends = [*(first for first, _ in cuts), len(bounds)][1:]
    for (first, sizes), end in zip(cuts, ends, strict=True):
        for window in range(first, min(end, len(bounds) // len(sizes))):
            move_bounds(bounds, window, sizes)


_KEY, _WINDOW, _COUNT, _CHANGES, _SEEN, _HEADER = 0, 1, 2, 3, 4, 8
_FIXED, _SAMPLE, _MEASURED, _BATCHES, _WORKER = 0, 1, 2, 3, 4


class Windows:
    """The workers' measured speeds and the batch sizes chosen for them, in shared memory (``words``, initially zero).

    The methods' ``key`` is a nonzero ID of the epoch, which changes when the epoch is resharded. Hold the run's lock
    for each call.
    """

    def __init__(self, words: MutableSequence[int], places: int) -> None:
        self._words, self._places = words, places
        # Capacity of the log of batch size changes, for two epochs. Beyond CHANGES, an epoch may need one entry per
        # lost worker, and one for going back to equal sizes.
        self._entries = 2 * (CHANGES + 1 + places)

    @staticmethod
    def words_needed(places: int) -> int:
        return _HEADER + places * _WORKER + 2 * (CHANGES + 1 + places) * (3 + places)

    def measured(self, worker: int, cost: Cost, batches: int) -> None:
        """Stores a worker's measured compute time. ``batches``: how many batches it reads per step."""
        start = _HEADER + worker * _WORKER
        self._words[start + _FIXED] = int(cost.fixed_s * 1e12)
        self._words[start + _SAMPLE] = max(int(cost.sample_s * 1e12), 1)
        self._words[start + _MEASURED] += 1
        self._words[start + _BATCHES] = batches

    def steps_vary(self, worker: int) -> None:
        """Records that the worker's number of batches per step varies, which stops the rebalancing of batch sizes."""
        self._words[_HEADER + worker * _WORKER + _BATCHES] = 0

    def costs(self, workers: Sequence[int]) -> list[Cost] | None:
        """Returns each worker's model of compute time per batch; None if any worker has not been measured yet."""
        starts = [_HEADER + worker * _WORKER for worker in workers]
        if not all(self._words[start + _MEASURED] for start in starts):
            return None
        return [Cost(self._words[start + _FIXED] / 1e12, self._words[start + _SAMPLE] / 1e12) for start in starts]

    def divide(self, key: int, window: int, workers: Sequence[int], size: int, *, may_differ: bool) -> Sizes:
        """Returns each worker's batch size in global batch ``window``. ``size``: the script's batch size. If
        ``may_differ`` is False, the sizes are equal, unless another worker has already chosen them.
        """
        words, equal, cuts = self._words, (size,) * len(workers), self.cuts(key)
        sizes = next((sizes for first, sizes in reversed(cuts) if first <= window), equal)
        if not cuts:
            latest = self._entry(words[_COUNT] - 1)[1] if words[_COUNT] else ()
            sizes = latest if may_differ and len(latest) == len(equal) and sum(latest) == sum(equal) else equal
            self._add(key, window, sizes)
        elif key != words[_KEY] or window <= words[_WINDOW]:
            return sizes
        words[_KEY], words[_WINDOW] = key, window
        if not may_differ and sizes != equal:
            self._add(key, window, equal)
            words[_CHANGES] += 1
            return equal
        if may_differ and len(cuts) < CHANGES and self._begins_step(window, workers):
            costs, seen = self.costs(workers), sum(words[_HEADER + w * _WORKER + _MEASURED] for w in workers)
            if costs is not None and seen != words[_SEEN]:
                words[_SEEN] = seen
                better = divide(sum(equal), costs)
                if lasts_s(sizes, costs) > GAIN * lasts_s(better, costs):
                    self._add(key, window, better)
                    words[_CHANGES] += 1
                    return better
        return sizes

    def _begins_step(self, window: int, workers: Sequence[int]) -> bool:
        """True if an optimizer step begins with global batch ``window``. Sizes may change only there: batches whose
        gradients are accumulated must have one size, or their samples would get unequal weights.
        """
        batches = {self._words[_HEADER + worker * _WORKER + _BATCHES] for worker in workers}
        return len(batches) == 1 and 0 not in batches and window % batches.pop() == 0

    @property
    def changes(self) -> int:
        """How often the sizes have changed since the run began."""
        return self._words[_CHANGES]

    def cuts(self, key: int) -> Cuts:
        """Returns an epoch's changes of batch sizes so far, as (index of the first global batch, each worker's
        size).
        """
        count = self._words[_COUNT]
        known = range(max(0, count - self._entries), count)
        return tuple(self._entry(number) for number in known if self._words[self._start(number)] == key)

    def _start(self, number: int) -> int:
        return _HEADER + self._places * _WORKER + number % self._entries * (3 + self._places)

    def _entry(self, number: int) -> tuple[int, Sizes]:
        _, window, workers, *sizes = (self._words[self._start(number) + word] for word in range(3 + self._places))
        return window, tuple(sizes[:workers])

    def _add(self, key: int, window: int, sizes: Sizes) -> None:
        start = self._start(self._words[_COUNT])
        for word, value in enumerate((key, window, len(sizes), *sizes)):
            self._words[start + word] = value
        self._words[_COUNT] += 1
