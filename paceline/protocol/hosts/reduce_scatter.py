"""Averages gradients between hosts by reduce-scatter and all-gather. One worker of each host, its *reducer*, takes
part.

    dense gradients of each host --GradientShard--> reducer of this shard --AveragedShard--> all other reducers
    sparse gradients of each host --SparseRowsFragment--> all other reducers, and each averages them

Dense gradients are divided into blocks (*sub-buckets*), and each of these into a shard for every reducer. A sparse
table is one sub-bucket, and all reducers average it. If a model has few dense parameters, all reducers average those
too: sending all gradients to all hosts is then faster than waiting for a second transfer.

Gradients are sent during the backward pass, and each shard is averaged, using the previous step's weights, as soon as
all its gradients have arrived. If a gradient or a weight changes later, the data is sent again, and replaces the
earlier data. Messages of one sender arrive in order: once a reducer has received *GradientsSent* from every host, its
gradients are final, and once it has received *AveragesSent* from every host, it has the whole average. The average is
used only once the coordinator has recorded the step. docs/design/gradient-exchange.md has the reasons.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Annotated

import msgspec

from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.messages import NonNegativeInt

_SHARD_ALIGNMENT = 16  # number of values in a cache line; shards begin at multiples of this
_MAX_STEP_LAG = 2**10  # a message may be this many steps old, since a host's threads can send messages out of order
SignedInt = Annotated[int, msgspec.Meta(gt=-(2**62), lt=2**62)]


class ReducerMessage(msgspec.Struct, frozen=True, tag_field="t", array_like=True):
    dist_optimizer: NonNegativeInt
    step: NonNegativeInt


class GradientShard(ReducerMessage, frozen=True, tag=1):
    """Reduce-scatter message: carries the sender's gradients for the receiver's shard of block ``sub_bucket``."""

    sub_bucket: NonNegativeInt


class AveragedShard(ReducerMessage, frozen=True, tag=2):
    """Carries the sender's averaged shard of the gradient block ``sub_bucket`` to another host (all-gather)."""

    sub_bucket: NonNegativeInt


class GradientsSent(ReducerMessage, frozen=True, tag=3):
    """The sender has sent all its gradients of this step, with their final values."""


class AveragesSent(ReducerMessage, frozen=True, tag=4):
    """The sender has sent the final values of all averages that it computes in this step."""


class AverageCancelled(ReducerMessage, frozen=True, tag=5):
    """The sender has sent its own gradient to the coordinator, so this step's average will not be used."""


class SparseRowsFragment(ReducerMessage, frozen=True, tag=6):
    """A piece of the sender's sparse gradient: first the row indices, then the values."""

    sub_bucket: NonNegativeInt
    signed_num_rows: SignedInt  # number of rows; negative if row indices repeat
    offset_bytes: NonNegativeInt
    is_last: bool


class RoundValues(ReducerMessage, frozen=True, tag=8):
    """Carries the values of one round of a schedule (allreduce_schedule.py), which many hosts use in place of the
    shards above. ``stale_chunks``: chunks that all hosts must repeat, since their gradients have changed on one."""

    chunk: NonNegativeInt
    is_repeat: bool
    round: NonNegativeInt
    stale_chunks: list[NonNegativeInt]


SingleReducerMessage = (
    GradientShard | AveragedShard | GradientsSent | AveragesSent | AverageCancelled | SparseRowsFragment
)


class InlineMessage(msgspec.Struct, frozen=True, array_like=True):
    message: SingleReducerMessage
    payload: bytes


class CoalescedMessages(ReducerMessage, frozen=True, tag=7):
    messages: list[InlineMessage]

    @property
    def size_bytes(self) -> int:
        return sum(len(message.payload) for message in self.messages)


AnyReducerMessage = SingleReducerMessage | CoalescedMessages | RoundValues


def split_range(start: int, stop: int, max_size: int) -> list[tuple[int, int]]:
    """Divides ``[start, stop)`` into one or more equal ranges of at most ``max_size`` values."""
    count = max(-(-(stop - start) // max_size), 1)
    return [(start + (stop - start) * i // count, start + (stop - start) * (i + 1) // count) for i in range(count)]


def shard_range(start: int, stop: int, reducer: int, num_reducers: int) -> tuple[int, int]:
    """Returns the shard of the values ``[start, stop)`` that host ``reducer`` averages. The shard may be empty."""
    num_units = -(-(stop - start) // _SHARD_ALIGNMENT)
    first = num_units * reducer // num_reducers
    end = num_units * (reducer + 1) // num_reducers
    return min(start + first * _SHARD_ALIGNMENT, stop), min(start + end * _SHARD_ALIGNMENT, stop)


class ReduceScatterTracker:
    """Tracks which gradients have arrived at host ``rank``, and which ``sub_buckets`` (blocks of gradients) it has
    averaged.

    ``reducer_ranks``: for each host, the worker that averages; the weights have the same order. ``use_all_gather``:
    True if each host averages whole blocks, not shards. Raises InvalidMessageError for a message about a very old step:
    otherwise this host would wait forever for the sender's current gradients.
    """

    def __init__(
        self, rank: int, reducer_ranks: Sequence[int], sub_buckets: Sequence[int], *, use_all_gather: bool = False
    ) -> None:
        self._rank = rank
        self._reducer_ranks = tuple(reducer_ranks)
        self._sub_buckets = tuple(sub_buckets)
        self._use_all_gather = use_all_gather
        self.step = 0
        self.host_weights: tuple[float, ...] = (1 / len(reducer_ranks),) * len(reducer_ranks)
        # host -> block of gradients -> the last step for which it has arrived
        self._arrival_steps_by_sender = {sender: dict.fromkeys(sub_buckets, 0) for sender in reducer_ranks}
        # Per host, the last step for which it has sent its final gradients, its final averages, or any message.
        self._gradients_sent_step_by_host, self._averages_sent_step_by_host, self._latest_step_by_host = (
            dict.fromkeys(reducer_ranks, 0) for _ in range(3)
        )
        self._cancelled_steps: set[int] = set()  # steps whose average will not be used
        # The last step for which the hosts' weights in the average are final.
        self._last_step_with_final_weights = 0
        # Block of gradients -> how many hosts have sent it in this step.
        self._num_arrivals_by_sub_bucket = dict.fromkeys(sub_buckets, 0)
        # Block of gradients -> how many times any host has sent it.
        self._sub_bucket_versions = dict.fromkeys(sub_buckets, 0)
        self._ready_sub_buckets: deque[int] = deque()  # blocks of gradients that all hosts have sent, to be averaged
        self._averaged_sub_buckets: set[int] = set()  # blocks of gradients whose average is up to date
        # Block of gradients -> the hosts that have sent it again since all had sent it.
        self._resenders_by_sub_bucket: dict[int, set[int]] = {}

    def start_step(self, step: int) -> None:
        self.step = step
        self._cancelled_steps = {cancelled_step for cancelled_step in self._cancelled_steps if cancelled_step >= step}
        self._ready_sub_buckets.clear()
        self._averaged_sub_buckets.clear()
        self._resenders_by_sub_bucket.clear()
        for sub_bucket in self._sub_buckets:
            self._num_arrivals_by_sub_bucket[sub_bucket] = sum(
                arrival_steps[sub_bucket] == step for arrival_steps in self._arrival_steps_by_sender.values()
            )
            self._enqueue_if_ready(sub_bucket)

    def on_gradient_shard(self, sender: int, step: int, sub_bucket: int) -> None:
        """Records that a host's gradients for a block have arrived. They may arrive again with new values."""
        self._check_step_lag(sender, step)
        arrival_steps = self._arrival_steps_by_sender[sender]
        if sub_bucket not in arrival_steps or step < arrival_steps[sub_bucket]:
            return
        previous_step, arrival_steps[sub_bucket] = arrival_steps[sub_bucket], step
        if step != self.step:
            return
        self._sub_bucket_versions[sub_bucket] += 1
        if self._num_arrivals_by_sub_bucket[sub_bucket] == len(self._reducer_ranks):
            self._resenders_by_sub_bucket.setdefault(sub_bucket, set()).add(sender)
        self._num_arrivals_by_sub_bucket[sub_bucket] += previous_step != step
        self._averaged_sub_buckets.discard(sub_bucket)
        self._enqueue_if_ready(sub_bucket)

    def _enqueue_if_ready(self, sub_bucket: int) -> None:
        """If one host sends a block again, the others usually do too. So its new average waits for them."""
        if resenders := self._resenders_by_sub_bucket.get(sub_bucket):
            sent_steps = self._gradients_sent_step_by_host
            if any(sent_steps[host] < self.step for host in self._reducer_ranks if host not in resenders):
                return
            del self._resenders_by_sub_bucket[sub_bucket]
        if (
            self._num_arrivals_by_sub_bucket[sub_bucket] == len(self._reducer_ranks)
            and sub_bucket not in self._ready_sub_buckets
        ):
            self._ready_sub_buckets.append(sub_bucket)

    def _check_step_lag(self, sender: int, step: int) -> None:
        latest = max(self._latest_step_by_host[sender], step)
        self._latest_step_by_host[sender] = latest
        if step < latest - _MAX_STEP_LAG:
            raise InvalidMessageError(f"worker {sender} sent a message for step {step} after one for step {latest}")

    def on_gradients_sent(self, sender: int, step: int) -> None:
        self._check_step_lag(sender, step)
        self._gradients_sent_step_by_host[sender] = max(self._gradients_sent_step_by_host[sender], step)
        for sub_bucket in [*self._resenders_by_sub_bucket]:
            self._enqueue_if_ready(sub_bucket)

    def on_averages_sent(self, sender: int, step: int) -> None:
        self._check_step_lag(sender, step)
        self._averages_sent_step_by_host[sender] = max(self._averages_sent_step_by_host[sender], step)

    def on_cancelled(self, sender: int, step: int) -> None:
        self._check_step_lag(sender, step)
        self._cancelled_steps.add(step)

    def set_host_weights(self, step: int, weights: Sequence[float]) -> None:
        """Sets the final weight of each host's gradient in this step's average."""
        if step != self.step:
            return
        self._last_step_with_final_weights = step
        if tuple(weights) != self.host_weights:
            self.host_weights = tuple(weights)
            self._averaged_sub_buckets.clear()
            for sub_bucket in self._sub_buckets:
                self._enqueue_if_ready(sub_bucket)

    @property
    def has_ready_sub_bucket(self) -> bool:
        return bool(self._ready_sub_buckets)

    def pop_ready_sub_bucket(self) -> tuple[int, int]:
        """Returns the next block of gradients to average, and its version, which the caller passes to
        ``mark_averaged``."""
        sub_bucket = self._ready_sub_buckets.popleft()
        return sub_bucket, self._sub_bucket_versions[sub_bucket]

    def mark_averaged(self, step: int, sub_bucket: int, version: int, weights: Sequence[float]) -> None:
        """Records that a block was averaged, unless its gradients or weights changed after ``pop_ready_sub_bucket`` had
        returned it."""
        if (step, version, tuple(weights)) == (self.step, self._sub_bucket_versions[sub_bucket], self.host_weights):
            self._averaged_sub_buckets.add(sub_bucket)

    @property
    def should_announce_averages(self) -> bool:
        """True if the averages that this host computes are final, and it must now send the message AveragesSent."""
        return (
            self.step > self._averages_sent_step_by_host[self._rank]
            and self.has_all_gradients(self.step)
            and self._are_all_averaged
        )

    @property
    def _are_all_averaged(self) -> bool:
        return len(self._averaged_sub_buckets) == len(self._sub_buckets)

    def has_all_gradients(self, step: int) -> bool:
        """True if all hosts' final gradients of this step have arrived, and their weights in the average are final."""
        return step == self.step == self._last_step_with_final_weights and self.have_all_sent_gradients(step)

    def have_all_sent_gradients(self, step: int) -> bool:
        return all(sent_step >= step for sent_step in self._gradients_sent_step_by_host.values())

    def is_complete(self, step: int) -> bool:
        """True if the whole average of this step has arrived."""
        if self._use_all_gather:
            return self.has_all_gradients(step) and self._are_all_averaged
        return step == self.step and all(sent_step == step for sent_step in self._averages_sent_step_by_host.values())

    def missing_ranks(self, step: int) -> list[int]:
        """Returns the hosts whose gradients or averages for step ``step`` have not all arrived yet."""
        sent_steps = self._gradients_sent_step_by_host if self._use_all_gather else self._averages_sent_step_by_host
        return [sender for sender in self._reducer_ranks if sent_steps[sender] < step]

    @property
    def is_average_usable(self) -> bool:
        """True if the current step's averaged gradient is complete and has not been discarded."""
        return self.is_complete(self.step) and not self.is_cancelled(self.step)

    def is_cancelled(self, step: int) -> bool:
        """True if this step's average will not be used, or the next step has begun."""
        return step in self._cancelled_steps or step < self.step


class EarlyAverageCounter:
    """Counts the leading buckets of a step whose averages have arrived from all reducers, final or not.
    ``shards_by_bucket``: each bucket's non-empty shards, as (reducer, sub-bucket)."""

    def __init__(self, shards_by_bucket: Sequence[set[tuple[int, int]]]) -> None:
        self._shards_by_bucket = shards_by_bucket
        self._step = 0
        self._arrived: set[tuple[int, int]] = set()
        self._count = 0

    def on_average(self, step: int, reducer: int, sub_bucket: int) -> range:
        """Returns the buckets that this shard adds to the count."""
        if step != self._step:
            self._step = step
            self._arrived.clear()
            self._count = 0
        self._arrived.add((reducer, sub_bucket))
        first = self._count
        while self._count < len(self._shards_by_bucket) and self._shards_by_bucket[self._count] <= self._arrived:
            self._count += 1
        return range(first, self._count)
