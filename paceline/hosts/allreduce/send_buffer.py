"""Sends the average of one host's gradients to another host, bucket by bucket while backward computes them.

    gradients of the host's workers --average--> send buffer --> network

The average is weighted. During backward it uses the last step's coefficients. When this step's are known,
everything is averaged again, and changed buckets are sent again. The buffer is a copy, since a link may resend data
after workers have overwritten their gradients.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import torch

from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.average import average_over
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.bucket_publisher import Ready
from paceline.hosts.allreduce.gradient_buckets import ALL, ANEW, Bucket
from paceline.network.link import Link, LinkEnded
from paceline.network.tensor_inbox import CoalescingSender

_LOOK_S = 0.5
_FIRST_BYTES = 256 * 1024
_STOP_S = 1.0  # how long ``stop`` waits for the sending thread


class SharedReduce(AllReduce):
    """Publishes which gradients of a worker are complete. The host's first worker sends the average to other hosts."""

    workers: Sequence[int] = ()

    def __init__(self, ready: Ready | None) -> None:
        self._ready = ready

    def reduce(self, buckets: Iterable[int], *, is_all: bool = False) -> None:
        assert self._ready is not None
        self._ready.publish(buckets, is_all=is_all)

    def begin_average(self, number: int, *, is_on: bool) -> None: ...

    def off(self) -> None: ...

    def flush(self) -> None: ...

    def stop(self) -> None: ...


class SendBuffer(SharedReduce):
    """Averages the gradients of ``workers``, and sends the average to another host.

    ``name``: prefix of the tensors' names. ``number``: the first step to send. ``send_rows()`` sends sparse gradients.
    """

    def __init__(
        self,
        memory: OptimizerMemory,
        table: FlatLayout,
        all_buckets: Sequence[Bucket],
        workers: Sequence[int],
        name: str,
        link: Link,
        number: int,
        ready: Ready | None = None,
        send_rows: Callable[[CoalescingSender], None] = lambda letters: None,
    ) -> None:
        super().__init__(ready)
        self._memory, self._name, self._link, self._send_rows = memory, name, link, send_rows
        self.workers = self._sources = tuple(workers)
        self._letters = CoalescingSender(link, writes=True)
        self._buckets = all_buckets
        self._sent = {v: torch.zeros(size, dtype=vector_dtype(v)) for v, size in table.dense_sizes.items()}
        self._shares = dict.fromkeys(workers, 1 / len(workers))  # each worker's weight in the last average
        # ``_number``: the step whose gradients may be sent. ``_finished``: the last finished step.
        self._number, self._finished = number, number - 1
        self._sent_round = 0  # the last step whose buckets were all sent during backward
        self._busy = threading.Lock()
        self._is_stopped = False
        self.sent_bytes = 0
        self._early = threading.Thread(target=self._send_early, name="paceline-send_buffer", daemon=True)
        self._early.start()

    def stop(self) -> None:
        """Ends the sending thread. A thread that is blocked in sending ends later, when the link closes."""
        self._is_stopped = True
        for worker in self._sources:
            self._memory.wake_word(self._memory.ready, worker)
        self._early.join(_STOP_S)

    def allow(self, number: int) -> None:
        """Allows sending the gradients of step ``number``, which overwrite those of the last step at the receiver."""
        self._number = max(self._number, number)
        for worker in self._sources:
            self._memory.wake_word(self._memory.ready, worker)  # wakes the sending thread

    def begin_average(self, number: int, *, is_on: bool) -> None:
        self.allow(max(self._memory.stepped) + 1)

    def finish_average(self, number: int, weights: Mapping[int, float]) -> bool:
        """Recomputes the weighted average and sends the buckets that changed. Sends nothing if ``weights`` is empty."""
        total = sum(weights.values())
        with self._busy, suppress(LinkEnded):
            self._finished = number
            if not weights:
                return False
            shares = {worker: weight / total for worker, weight in weights.items()}
            if not (self._is_sent(number) and list(shares.items()) == list(self._shares.items())):
                self._shares = shares
                self._update(number, 0, len(self._buckets))
                if len(self._sources) == 1:
                    self._send_rows(self._letters)
            self._letters.send()
        return True

    def _is_sent(self, number: int) -> bool:
        """True if all buckets of this step were sent during backward, and no gradient has changed since."""
        places = range(len(self._buckets))
        counts = {self._memory.count_ready(worker, number) for worker in self._sources}
        is_sent = self._sent_round == number and not any(self._is_due(number, place) for place in places)
        return is_sent and counts == {len(places) + ALL}

    def off(self) -> None:
        """Skips averaging in this step. The first worker sends its own gradient instead."""
        self.finish_average(max(self._memory.stepped) + 1, {})
        with self._busy:
            self._sent_round = 0
            for vector, sent in self._sent.items():
                sent.copy_(self._gradient(self._sources[0])[vector])

    def _update(self, number: int, first: int, count: int) -> None:
        shares = list(self._shares.values())
        for place in range(first, min(count, len(self._buckets))):
            vector = self._buckets[place].vector
            sent = self._sent[vector]
            for start, stop in self._cut(place):
                gradients = [self._gradient(worker)[vector][start:stop] for worker in self._shares]
                if average_over(sent[start:stop], gradients, shares) or self._is_due(number, place):
                    self._send(number, place, start, stop)

    def _cut(self, place: int) -> Iterator[tuple[int, int]]:
        """Yields a bucket's ``(start, stop)`` slices. A step's first slices are small, so that sending starts soon."""
        bucket = self._buckets[place]
        start, size = bucket.start, _FIRST_BYTES // self._sent[bucket.vector].element_size()
        while place == 0 and start + 2 * size < bucket.stop:
            yield start, start + size
            start, size = start + size, 2 * size
        yield start, bucket.stop

    def _is_due(self, number: int, place: int) -> bool:
        """True if a bucket must be sent in this step even if its average equals that of the last step."""
        return False

    def _send(self, number: int, place: int, start: int, stop: int) -> None:
        vector = self._buckets[place].vector
        self.sent_bytes += self._letters.add(f"{self._name}/{vector}", self._sent[vector], start, stop)

    def _gradient(self, worker: int) -> Mapping[str, torch.Tensor]:
        return self._memory.slots[worker].gradient

    def _send_early(self) -> None:
        memory, workers, done = self._memory, self._sources, (0, 0)
        is_alone = len(workers) == 1
        while not (self._is_stopped or self._link.ended):
            seen, number = [memory.ready[worker] for worker in workers], self._number
            counts = [memory.count_ready(worker, number) for worker in workers]
            count = min(counts)
            first = done[1] if done[0] == number else 0
            if count > first:
                with self._busy, suppress(LinkEnded):
                    if number > self._finished:  # workers may overwrite the gradients of finished steps
                        is_all = count > len(self._buckets)
                        self._update(number, 0 if count == len(self._buckets) + ANEW else first, count)
                        if is_alone and is_all:
                            self._send_rows(self._letters)
                        self._letters.send()
                        self._sent_round = number if is_all else 0
                done = (number, count)
            else:
                behind = counts.index(count)
                memory.await_word(memory.ready, workers[behind], seen[behind], _LOOK_S)
