"""Averages the gradients of a host's workers, before reducers.py averages the result with other hosts.

gradients of the host's workers -> average of each bucket, once all workers have computed it -> reducers
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import torch

from paceline.core.exchange.replica import PrivateGradient
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.average import SlotGradient, Vectors
from paceline.core.params.flat_layout import FlatLayout
from paceline.core.params.sparse_gradients import SharedSparseGradient
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.bucket_publisher import Ready
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.allreduce.send_buffer import SendBuffer
from paceline.hosts.allreduce.sparse_allgather import averaged_of, rows_of
from paceline.network.link import Link


class HostAverage(SendBuffer):
    """Averages the gradients of ``workers``, all of one host. Then ``reducers`` averages the result with other hosts.

    ``link``: the link to the coordinator; averaging stops when the link ends. ``apart``: private memory with the first
    worker's gradient; None if that gradient is in shared memory.
    """

    def __init__(
        self,
        memory: OptimizerMemory,
        table: FlatLayout,
        all_buckets: Sequence[Bucket],
        workers: Sequence[int],
        link: Link,
        number: int,
        ready: Ready,
        reducers: AllReduce,
        apart: PrivateGradient | None,
    ) -> None:
        self._reducers, self._apart, self._lead, self._table = reducers, apart, workers[0], table
        self._averaged_rows: dict[int, SharedSparseGradient] = {}
        # The last step in which buckets went to the all-reduce between hosts, and the indices of these buckets.
        self._given: tuple[int, set[int]] = (0, set())
        self._current = -1  # the number of the current step
        super().__init__(memory, table, all_buckets, workers, "", link, number, ready)
        self.workers = reducers.workers

    @property
    def is_on(self) -> bool:
        return self._reducers.is_on

    @property
    def has_ended(self) -> bool:
        return self._reducers.has_ended

    @property
    def vectors(self) -> Vectors:
        return self._sent

    def rows(self, param: int) -> SharedSparseGradient:
        return self._averaged_rows[param]

    def begin_average(self, number: int, *, is_on: bool) -> None:
        self._reducers.begin_average(number, is_on=is_on)
        self._current = number
        super().begin_average(number, is_on=is_on)

    def finish_average(self, number: int, weights: Mapping[int, float]) -> bool:
        """Finishes this host's average, then waits for the average of all hosts. Returns False if this fails."""
        if not weights:
            return False
        own = {worker: weights[worker] for worker in self._sources}
        super().finish_average(number, own)
        total = sum(own.values())
        shares = [weight / total for weight in own.values()]
        for param, entry in enumerate(self._table.entries):
            if entry.row:
                sources = [rows_of(self._pushed_by(worker), param, entry) for worker in own]
                self._averaged_rows[param] = SharedSparseGradient.of(averaged_of(sources, shares, entry))
        self._reducers.reduce((), is_all=True)
        return self._reducers.finish_average(number, weights)

    def off(self) -> None:
        self._reducers.off()

    def stop(self) -> None:
        super().stop()
        self._reducers.stop()

    def _pushed_by(self, worker: int) -> SlotGradient:
        return self._memory.slots[worker] if self._apart is None or worker != self._lead else self._apart

    def _gradient(self, worker: int) -> Mapping[str, torch.Tensor]:
        return self._pushed_by(worker).gradient

    def _is_due(self, number: int, place: int) -> bool:
        return self._given[0] != number or place not in self._given[1]

    def _cut(self, place: int) -> Iterator[tuple[int, int]]:
        bucket = self._buckets[place]
        yield bucket.start, bucket.stop

    def _send(self, number: int, place: int, start: int, stop: int) -> None:
        if self._current != number:
            return  # the all-reduce of this step has not begun; ``finish_average`` sends this bucket later
        if self._given[0] != number:
            self._given = number, set()
        self._given[1].add(place)
        self._reducers.reduce([place])
