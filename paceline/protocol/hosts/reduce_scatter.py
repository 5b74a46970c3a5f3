"""Averages gradients between hosts by reduce-scatter and all-gather. One worker of each host, its *reducer*, takes
part.

    dense gradients of each host --GradientShare--> reducer of this share --AveragedShare--> all other reducers
    sparse gradients of each host --SentRows--> all other reducers, and each averages them

Dense gradients are divided into blocks (*cells*), and each cell into a share for every reducer. A sparse table is one
cell, and all reducers average it. If a model has few dense parameters, all reducers average those too: sending all
gradients to all hosts is then faster than waiting for a second transfer.

Gradients are sent during the backward pass, and each share is averaged as soon as all gradients for it are here, with
the weights of the last step. If a gradient or a weight changes later, the data is sent again, and replaces the earlier
data. Messages of one sender arrive in order: a reducer that has received *Given* from all has all final gradients, and
one that has received *Averaged* from all has the whole average. The average is used only once the coordinator has
recorded the step. docs/design/gradient-exchange.md has the reasons.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Annotated

import msgspec

from paceline.protocol.hosts.link_session import InvalidMessage
from paceline.protocol.messages import Number

_GRAIN = 16  # values in a cache line; shares begin at multiples of this
_MAX_BACK = 2**10  # a message may be this many steps old, since a host's threads can send messages out of order
Signed = Annotated[int, msgspec.Meta(gt=-(2**62), lt=2**62)]


class ReducerMessage(msgspec.Struct, frozen=True, tag_field="t", array_like=True):
    dist_optimizer: Number
    number: Number  # number of the synchronous step


class GradientShare(ReducerMessage, frozen=True, tag=1):
    """Carries the sender's gradients for the shard of block ``cell`` that the receiver averages (reduce-scatter)."""

    cell: Number


class AveragedShare(ReducerMessage, frozen=True, tag=2):
    """Carries the sender's averaged shard of the gradient block ``cell`` to another host (all-gather)."""

    cell: Number


class GradientsSent(ReducerMessage, frozen=True, tag=3):
    """The sender has sent all its gradients of this step, with their final values."""


class Averaged(ReducerMessage, frozen=True, tag=4):
    """The sender has sent the final values of all averages that it computes in this step."""


class AverageCancelled(ReducerMessage, frozen=True, tag=5):
    """The sender has sent its own gradient to the coordinator, so this step's average will not be used."""


class SentRows(ReducerMessage, frozen=True, tag=6):
    """A piece of the sender's sparse gradient: first the row indices, then the values."""

    cell: Number
    count: Signed  # number of rows; negative if row indices repeat
    start: Number  # offset of this piece in bytes
    ends: bool  # this is the last piece


One = GradientShare | AveragedShare | GradientsSent | Averaged | AverageCancelled | SentRows


class EnclosedMessage(msgspec.Struct, frozen=True, array_like=True):
    said: One
    data: bytes


class ReducerLetter(ReducerMessage, frozen=True, tag=7):
    """Several small messages in one."""

    enclosed: list[EnclosedMessage]

    @property
    def size_bytes(self) -> int:
        return sum(len(one.data) for one in self.enclosed)


AnyReducerMessage = One | ReducerLetter


def cut(start: int, stop: int, most: int) -> list[tuple[int, int]]:
    """Divides ``[start, stop)`` into equal ranges of at most ``most`` values; at least one."""
    count = max(-(-(stop - start) // most), 1)
    return [(start + (stop - start) * i // count, start + (stop - start) * (i + 1) // count) for i in range(count)]


def share(start: int, stop: int, reducer: int, reducers: int) -> tuple[int, int]:
    """Returns the shard of the values ``[start, stop)`` that host ``reducer`` averages. The shard may be empty."""
    grains = -(-(stop - start) // _GRAIN)
    first, end = grains * reducer // reducers, grains * (reducer + 1) // reducers
    return min(start + first * _GRAIN, stop), min(start + end * _GRAIN, stop)


class ArrivedGradients:
    """Tracks which gradients have arrived at host ``me``, and which ``cells`` (blocks of gradients) it has averaged.

    ``members``: for each host, the worker that averages; the weights have the same order. ``is_for_all``: True if each
    host averages whole blocks, not shards. Raises InvalidMessage for a message about a very old step: otherwise this
    host would wait forever for the sender's current gradients.
    """

    def __init__(self, me: int, members: Sequence[int], cells: Sequence[int], *, is_for_all: bool = False) -> None:
        self._me, self._members, self._cells, self._is_for_all = me, tuple(members), tuple(cells), is_for_all
        self.number = 0
        self.shares: tuple[float, ...] = (1 / len(members),) * len(members)
        # host -> block of gradients -> the last step for which it has arrived
        self._parts = {member: dict.fromkeys(cells, 0) for member in members}
        # For each host, the last step for which it has sent: its final gradients, its final averages, any message.
        self._given, self._averaged, self._latest = (dict.fromkeys(members, 0) for _ in range(3))
        self._off: set[int] = set()  # steps whose average will not be used
        self._settled = 0  # the last step for which each host's factor in the weighted average is final
        self._come = dict.fromkeys(cells, 0)  # block of gradients -> how many hosts have sent it in this step
        self._changes = dict.fromkeys(cells, 0)  # block of gradients -> how many times any host has sent it
        self._ready: deque[int] = deque()  # blocks of gradients that all hosts have sent, to be averaged
        self._done: set[int] = set()  # blocks of gradients whose average is up to date

    def begin_gathering(self, number: int) -> None:
        self.number = number
        self._off = {off for off in self._off if off >= number}
        self._ready.clear()
        self._done.clear()
        for cell in self._cells:
            self._come[cell] = sum(parts[cell] == number for parts in self._parts.values())
            self._check_ready(cell)

    def part(self, member: int, number: int, cell: int) -> None:
        """Records that a host's gradients for a block have arrived. They may arrive again with new values."""
        self._check_round(member, number)
        parts = self._parts[member]
        if cell not in parts or number < parts[cell]:
            return
        before, parts[cell] = parts[cell], number
        if number != self.number:
            return
        self._changes[cell] += 1
        self._come[cell] += before != number
        self._done.discard(cell)
        self._check_ready(cell)

    def _check_ready(self, cell: int) -> None:
        if self._come[cell] == len(self._members) and cell not in self._ready:
            self._ready.append(cell)

    def _check_round(self, member: int, number: int) -> None:
        latest = self._latest[member] = max(self._latest[member], number)
        if number < latest - _MAX_BACK:
            raise InvalidMessage(f"worker {member} has spoken of round {latest}, and now speaks of round {number}")

    def given(self, member: int, number: int) -> None:
        self._check_round(member, number)
        self._given[member] = max(self._given[member], number)

    def averaged(self, member: int, number: int) -> None:
        self._check_round(member, number)
        self._averaged[member] = max(self._averaged[member], number)

    def off(self, member: int, number: int) -> None:
        self._check_round(member, number)
        self._off.add(number)

    def set_shares(self, number: int, shares: Sequence[float]) -> None:
        """Sets the final weight of each host's gradient in this step's average."""
        if number != self.number:
            return
        self._settled = number
        if tuple(shares) != self.shares:
            self.shares = tuple(shares)
            self._done.clear()
            for cell in self._cells:
                self._check_ready(cell)

    @property
    def has_next(self) -> bool:
        return bool(self._ready)

    def next(self) -> tuple[int, int]:
        """Returns the next block of gradients to average, and its version, which the caller passes to ``average``."""
        cell = self._ready.popleft()
        return cell, self._changes[cell]

    def average(self, number: int, cell: int, ticket: int, shares: Sequence[float]) -> None:
        """Records that a block was averaged, unless its gradients or weights changed after ``next`` had returned it."""
        if (number, ticket, tuple(shares)) == (self.number, self._changes[cell], self.shares):
            self._done.add(cell)

    @property
    def is_averaged(self) -> bool:
        """True if the averages that this host computes are final, and it must now send the message Averaged."""
        return self.number > self._averaged[self._me] and self.are_all_given(self.number) and self._is_all_done

    @property
    def _is_all_done(self) -> bool:
        return len(self._done) == len(self._cells)

    def are_all_given(self, number: int) -> bool:
        """True if all hosts' final gradients of this step have arrived, and their weights in the average are final."""
        return number == self.number == self._settled and all(given >= number for given in self._given.values())

    def is_whole(self, number: int) -> bool:
        """True if the whole average of this step has arrived."""
        if self._is_for_all:
            return self.are_all_given(number) and self._is_all_done
        return number == self.number and all(averaged == number for averaged in self._averaged.values())

    def missing(self, number: int) -> list[int]:
        """Returns the hosts whose gradients or averages for step ``number`` have not all arrived yet."""
        told = self._given if self._is_for_all else self._averaged
        return [member for member in self._members if told[member] < number]

    @property
    def has_counted(self) -> bool:
        """True if the current step's averaged gradient is complete and has not been discarded."""
        return self.is_whole(self.number) and not self.is_off(self.number)

    def is_off(self, number: int) -> bool:
        """True if this step's average will not be used, or the next step has begun."""
        return number in self._off or number < self.number
