"""Averages dense gradients between many hosts, in a ring or by recursive halving and doubling
(protocol/hosts/allreduce_schedule.py). ``can_schedule`` lists the cases; reducers.py handles all others.

    gradients of a chunk x this host's coefficient --rounds of the schedule--> sums on all hosts

A sum cannot be taken apart, so a chunk is repeated if it was wrong on any host:

1. During backward, a host starts each chunk but the last one, with its coefficient of the last step.
2. When the coordinator has sent the step's weights, the host starts all other chunks. Its *stale* chunks are those
   whose gradients or coefficient have changed since their start.
3. The messages of the last chunk name all stale chunks that their sender knows of. So all hosts end with the same set,
   and repeat these chunks.

There is no thread of its own: the link's thread that receives a round's values adds them, and sends the next round.
Each start of a chunk has new memory, so a late message of a cancelled step overwrites nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy
import torch
from numpy.typing import NDArray

from paceline.core.params.average import FlatVectors, SlotGradient
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.hosts.allreduce.dense_buffers import split_buckets
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.allreduce.peers import PeerLinks
from paceline.hosts.allreduce.reducers import should_all_gather
from paceline.hosts.codecs.codec import Codec
from paceline.paces import Pace
from paceline.protocol.hosts.allreduce_schedule import make_schedule
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.reduce_scatter import AverageCancelled, RoundValues

MIN_HOSTS = 5  # fewer hosts send to each other directly, which takes two hops and hardly more messages
MAX_CHUNK_BYTES = 2**23
_POLL_INTERVAL_S = 0.5

type _Values = NDArray[Any]


def can_schedule(layout: FlatLayout, num_hosts: int, codec: Codec | None, pace: Pace) -> bool:
    """True for the gradients that ``ScheduledAllReduce`` averages. A codec would round a sum again in each round."""
    return (
        num_hosts >= MIN_HOSTS
        and codec is None
        and not pace.num_fragments
        and not should_all_gather(layout, pace)
        and all(not entry.sparse_row_length for entry in layout.entries)
        and all(vector_dtype(vector) in (torch.float32, torch.float64) for vector in layout.vector_sizes)
    )


@dataclass(slots=True)
class _Attempt:
    """One all-reduce of a chunk in the current step. ``values``: rotated, and multiplied by ``coef``."""

    values: _Values
    coef: float
    is_repeat: bool
    stale_chunks: set[int] = field(default_factory=set)
    num_finished_rounds: int = 0


class ScheduledAllReduce:
    """This host's side of the all-reduce of optimizer ``optimizer_index``. Has the arguments and methods of
    ``InterHostAllReduce``."""

    def __init__(
        self,
        optimizer_index: int,
        peers: PeerLinks,
        buckets: Sequence[Bucket],
        averages: SlotGradient,
        hosts: Mapping[int, Sequence[int]],
        is_lost: Callable[[Sequence[int]], bool],
    ) -> None:
        self._optimizer_index = optimizer_index
        self._peer_links = peers
        self._is_any_host_lost = is_lost
        self._rank_by_host = sorted(hosts)
        self._local_workers = hosts[peers.rank]
        self.workers = sorted(worker for host in hosts.values() for worker in host)
        self._averages = averages.gradient
        self._chunks, self._chunks_by_bucket = split_buckets(buckets, MAX_CHUNK_BYTES)
        self._last_chunk = len(self._chunks) - 1
        self._chunk_averages = self._chunk_views(averages.gradient)
        host = self._rank_by_host.index(peers.rank)
        self._schedules = [make_schedule(host, len(hosts), len(view), view.itemsize) for view in self._chunk_averages]
        self._condition = threading.Condition()  # guards all below; notified when ``finish_average`` may continue
        self.is_enabled = False
        self.has_ended = False
        self.is_step_cancelled = False  # read only at ``overlap``, which never uses this class
        self._step = 0
        self._cancelled_steps: set[int] = set()
        self._coef = len(self._local_workers) / len(self.workers)
        self._is_coef_steady = True  # False if the coefficient has just changed: a guess would likely be wrong
        self._has_final_coef = False
        self._attempts: dict[int, _Attempt] = {}
        self._changed_chunks: set[int] = set()
        self._unfinished_chunks: set[int] = set()
        self._arriving_values_by_sender: dict[int, _Values] = {}
        # (chunk, is_repeat, round) -> the latest message that no attempt has used yet. It may be for the next step.
        self._received: dict[tuple[int, bool, int], tuple[RoundValues, _Values | None]] = {}
        peers.register_allreduce(optimizer_index, self)

    def _chunk_views(self, vectors: FlatVectors) -> list[_Values]:
        return [vectors[chunk.vector_name][chunk.start : chunk.stop].numpy() for chunk in self._chunks]

    def bind_gradients(self, local_gradients: FlatVectors, get_local_rows: object, output: SlotGradient | None) -> None:
        self._chunk_gradients = self._chunk_views(local_gradients)
        self._average_copy_slot = output

    def start_average(self, step: int, *, is_enabled: bool) -> None:
        with self._condition:
            self.is_enabled = is_enabled
            if step != self._step:
                self._step = step
                self._cancelled_steps = {cancelled for cancelled in self._cancelled_steps if cancelled >= step}
                self._has_final_coef = False
                self._attempts.clear()
                self._changed_chunks.clear()
                self._unfinished_chunks.clear()

    def reduce_buckets(self, buckets: Iterable[int], *, is_final: bool = False) -> None:
        with self._condition:
            for chunk in (chunk for bucket in buckets for chunk in self._chunks_by_bucket[bucket]):
                if chunk in self._attempts:
                    self._changed_chunks.add(chunk)
                elif self._is_coef_steady and chunk != self._last_chunk:
                    self._start_attempt(chunk)

    def finish_average(self, step: int, weights: Mapping[int, float]) -> bool:
        if not weights:
            return False
        coef = sum(weights.get(worker, 0.0) for worker in self._local_workers) / sum(weights.values())
        with self._condition:
            if not self._has_final_coef and self._can_finish(step):
                self._start_remaining_chunks(coef)
            while self._unfinished_chunks and self._can_finish(step):
                if self._is_any_host_lost(self._peer_links.peer_ranks):
                    break
                self._condition.wait(_POLL_INTERVAL_S)
            if self._unfinished_chunks or not self._can_finish(step):
                self._cancel(step)  # hosts whose own links are intact may wait for sums from this one
                return False
        if self._average_copy_slot is not None:
            for vector, averages in self._averages.items():
                self._average_copy_slot.gradient[vector].copy_(averages)
        return True

    def _can_finish(self, step: int) -> bool:
        return step == self._step and step not in self._cancelled_steps and not self.has_ended

    def _start_remaining_chunks(self, coef: float) -> None:
        self._has_final_coef = True
        self._is_coef_steady = coef == self._coef
        self._coef = coef
        stale = self._changed_chunks | {chunk for chunk, attempt in self._attempts.items() if attempt.coef != coef}
        for chunk in range(self._last_chunk):
            if chunk not in self._attempts:
                self._start_attempt(chunk)
        self._start_attempt(self._last_chunk, stale_chunks=stale)

    def scale_residual(self, scale: float) -> None:
        """Does nothing, since this all-reduce has no codec."""

    def cancel_step(self) -> None:
        if self.is_enabled:
            with self._condition:
                self._cancel(self._step)

    def _cancel(self, step: int) -> None:
        if step not in self._cancelled_steps:  # else the host that has cancelled the step has told all others
            self._cancelled_steps.add(step)
            for peer in self._peer_links.peer_ranks:
                self._peer_links.send_at_once(peer, AverageCancelled(self._optimizer_index, step))

    def flush(self) -> None:
        """Returns at once: only copies of the gradients are sent."""

    def stop(self) -> None:
        with self._condition:
            self.is_enabled = False
            self.has_ended = True
            self._condition.notify_all()

    # --- the rounds; the caller holds the lock ---

    def _start_attempt(self, chunk: int, *, is_repeat: bool = False, stale_chunks: Iterable[int] = ()) -> None:
        gradients = self._chunk_gradients[chunk]
        rotation = self._schedules[chunk].rotation
        values = numpy.empty_like(gradients)
        with numpy.errstate(all="ignore"):  # a gradient that is not finite cancels the step later
            numpy.multiply(gradients[rotation:], self._coef, out=values[: len(values) - rotation])
            numpy.multiply(gradients[:rotation], self._coef, out=values[len(values) - rotation :])
        self._attempts[chunk] = _Attempt(values, self._coef, is_repeat, {*stale_chunks})
        self._unfinished_chunks.add(chunk)
        self._send_next_round(chunk)
        self._use_received_rounds(chunk)

    def _send_next_round(self, chunk: int) -> None:
        attempt = self._attempts[chunk]
        index = attempt.num_finished_rounds
        next_round = self._schedules[chunk].rounds[index]
        stale = sorted(attempt.stale_chunks)
        message = RoundValues(self._optimizer_index, self._step, chunk, attempt.is_repeat, index, stale)
        values = attempt.values[next_round.sent]
        payload = values.data.cast("B") if len(values) else None
        self._peer_links.send_at_once(self._rank_by_host[next_round.receiver], message, payload)

    def _use_received_rounds(self, chunk: int) -> None:
        attempt = self._attempts[chunk]
        rounds = self._schedules[chunk].rounds
        while (key := (chunk, attempt.is_repeat, attempt.num_finished_rounds)) in self._received:
            if self._received[key][0].step != self._step:
                return
            message, values = self._received.pop(key)
            own_values = attempt.values[rounds[message.round].received]
            if values is not None and rounds[message.round].is_sum:
                with numpy.errstate(all="ignore"):
                    own_values += values
            elif values is not None:
                own_values[:] = values
            attempt.stale_chunks.update(message.stale_chunks)
            attempt.num_finished_rounds += 1
            if attempt.num_finished_rounds < len(rounds):
                self._send_next_round(chunk)
            else:
                self._finish_attempt(chunk)

    def _finish_attempt(self, chunk: int) -> None:
        attempt = self._attempts[chunk]
        averages = self._chunk_averages[chunk]
        rotation = self._schedules[chunk].rotation
        averages[rotation:] = attempt.values[: len(averages) - rotation]
        averages[:rotation] = attempt.values[len(averages) - rotation :]
        for stale_chunk in sorted(attempt.stale_chunks):
            self._start_attempt(stale_chunk, is_repeat=True)
        self._unfinished_chunks.discard(chunk)
        if self._has_final_coef and not self._unfinished_chunks:
            self._condition.notify_all()

    # --- messages of other hosts; called by the links' threads ---

    def on_link_closed(self) -> None:
        with self._condition:
            self._condition.notify_all()

    def get_buffer(self, sender: int, message: Any, size_bytes: int) -> memoryview | None:
        if size_bytes != self._expected_bytes(sender, message):
            return None
        averages = self._chunk_averages[message.chunk]
        values = numpy.empty(size_bytes // averages.itemsize, averages.dtype)
        self._arriving_values_by_sender[sender] = values
        return values.data.cast("B")

    def on_message(self, sender: int, message: Any, size_bytes: int) -> None:
        with self._condition:
            if isinstance(message, AverageCancelled):
                self._cancelled_steps.add(message.step)
                self._condition.notify_all()
                return
            if size_bytes != self._expected_bytes(sender, message):
                raise InvalidMessageError(f"worker {sender} sent a {type(message).__name__} that is in no round")
            values = self._arriving_values_by_sender.pop(sender) if size_bytes else None
            self._received[message.chunk, message.is_repeat, message.round] = message, values
            if message.chunk in self._unfinished_chunks and self._can_finish(message.step):
                self._use_received_rounds(message.chunk)

    def _expected_bytes(self, sender: int, message: Any) -> int | None:
        """Returns the size of the message's payload by the schedule, or None if the message is invalid."""
        if not isinstance(message, RoundValues) or message.chunk > self._last_chunk:
            return None
        rounds = self._schedules[message.chunk].rounds
        if message.round >= len(rounds) or self._rank_by_host[rounds[message.round].sender] != sender:
            return None
        if message.stale_chunks and not max(message.stale_chunks) < message.chunk == self._last_chunk:
            return None
        return int(self._chunk_averages[message.chunk][rounds[message.round].received].nbytes)
