"""Sends gradients bucket by bucket while backward still computes the next ones, as DDP does.

    backward hooks -> gradient buffer in shared memory -> a complete bucket is sent, while backward continues
    step(): buckets that have changed since then (accumulation, clipping) are sent again

With gradient accumulation, only the last backward pass before a step is sent early. The guess is that each step has as
many backward passes as the last step. After wrong guesses, early sending pauses for _PAUSE_STEPS.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby

from torch.utils.hooks import RemovableHandle

from paceline.core.exchange.replica import Replica
from paceline.core.params.flat_layout import FlatLayout, vector_dtype

BUCKET_BYTES = 2**20  # minimum size of a gradient bucket: each message takes half a millisecond on a busy core
_PAUSE_STEPS = 64
# A worker publishes its count of complete buckets. When all are complete, it adds one of these flags to the count.
ALL = 1  # status: all buckets are complete, and none has changed since it was sent
ANEW = 2  # status: all buckets are complete, but some may have changed since they were sent
LEAST_BYTES = 128 * 1024  # smaller models send no gradients before ``optimizer.step()``


@dataclass(frozen=True)
class Bucket:
    """Dense parameters whose gradients are sent together: values ``[start, stop)`` of the flat gradient ``vector``."""

    vector: str
    start: int
    stop: int
    params: tuple[int, ...]


def buckets(table: FlatLayout) -> tuple[Bucket, ...]:
    """Groups dense parameters into buckets of at least BUCKET_BYTES, in the order in which backward reaches them."""
    made: list[Bucket] = []
    for vector in table.dense_sizes:
        entries = [(param, entry) for param, entry in enumerate(table.entries) if entry.vector == vector]
        item, params, stop = vector_dtype(vector).itemsize, [], table.sizes[vector]
        for param, entry in reversed(entries):
            params.append(param)
            if (stop - entry.offset) * item >= BUCKET_BYTES or param == entries[0][0]:
                made.append(Bucket(vector, entry.offset, stop, tuple(params)))
                params, stop = [], entry.offset
    return tuple(made)


def joined(some: Sequence[Bucket], count: int) -> tuple[Bucket, ...]:
    """Merges up to ``count`` adjacent buckets into one, of which each of ``count`` hosts then averages a shard.

    The last buckets stay small: they are complete only when backward ends, so nothing hides the time to send them.
    """
    made: list[Bucket] = []
    for _, alike in groupby(some, key=lambda bucket: bucket.vector):
        left = list(alike)
        while left:
            size = max(1, min(count, len(left) // 2))
            part, left = left[:size], left[size:]
            params = tuple(param for bucket in part for param in bucket.params)
            made.append(Bucket(part[0].vector, part[-1].start, part[0].stop, params))
    return tuple(made)


class EarlyBuckets:
    """Writes gradients to shared memory during backward. Calls ``tell(bucket)`` when a bucket is complete."""

    def __init__(self, replica: Replica, all_buckets: Sequence[Bucket], tell: Callable[[int], None]) -> None:
        self._replica, self._buckets, self._tell = replica, all_buckets, tell
        self._of = {param: place for place, bucket in enumerate(all_buckets) for param in bucket.params}
        self._left = [len(bucket.params) for bucket in all_buckets]
        self._announced: set[int] = set()  # buckets that were reported as complete in this step
        self._passes = [0] * len(replica.parameters)  # number of backward passes since the last step, by parameter
        self._expected_passes = 1  # the guessed number of backward passes before the next step
        # ``_paused``: steps left until gradients are sent during backward again. ``_wrong``: consecutive steps in which
        # most buckets changed after they were sent.
        self._paused = self._wrong = 0
        self.was_finite = True  # False if the last step's gradients had NaN or infinity
        self.is_muted: Callable[[], bool] = lambda: False  # True while the gradients of backward are for no step
        self._hooks: list[RemovableHandle] = []
        size_bytes = sum((b.stop - b.start) * vector_dtype(b.vector).itemsize for b in all_buckets)
        for param in self._of if size_bytes >= LEAST_BYTES else ():
            parameter = replica.parameters[param]
            if parameter.requires_grad and parameter.is_leaf and parameter.device.type == "cpu":
                hook = parameter.register_post_accumulate_grad_hook(lambda _, param=param: self._accumulated(param))
                self._hooks.append(hook)

    def remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def use(self, replica: Replica) -> None:
        self._replica = replica
        self._announced = set()
        self._left = [len(bucket.params) for bucket in self._buckets]

    def _accumulated(self, param: int) -> None:
        if self.is_muted():
            return
        self._passes[param] += 1
        place = self._of[param]
        if self._passes[param] != self._expected_passes or self._paused or place in self._announced:
            return
        self._left[place] -= 1
        if not self._left[place]:
            self._replica.write_early(self._buckets[place].params)
            self._announced.add(place)
            self._tell(place)

    def gather(self) -> list[int]:
        """Writes all gradients to shared memory. Returns the buckets to send: those not sent yet, or changed since."""
        replica, early = self._replica, len(self._announced)
        self.was_finite = replica.write_gradients()
        others = {place for place, bucket in enumerate(self._buckets) if not replica.written.isdisjoint(bucket.params)}
        rest = [place for place in range(len(self._buckets)) if place not in self._announced or place in others]
        wrong = early + len(rest) - len(self._buckets)
        self._wrong = self._wrong + 1 if 2 * wrong > early else 0
        # Count all buckets as published: the next call in the same step then returns only buckets that have changed.
        self._announced, replica.early = set(range(len(self._buckets))), set(self._of)
        return rest

    def forget_announced(self) -> None:
        self._announced, self._replica.early = set(), set()
        self._left = [len(bucket.params) for bucket in self._buckets]
        self._expected_passes = max([1, *self._passes])
        self._passes = [0] * len(self._passes)
        self._paused = _PAUSE_STEPS if self._wrong > 1 else max(self._paused - 1, 0)
