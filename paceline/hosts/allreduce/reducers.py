"""Averages gradients between hosts by reduce-scatter and all-gather. The first worker of each host is its *reducer*.

    gradients of a host --a shard to each reducer--> reducers average their shards --averages--> all hosts

The protocol is in protocol/hosts/reduce_scatter.py. Gradients and averages are sent without a copy. That is safe: only
the next step overwrites them, and no worker begins the next step before all hosts have received this step's data.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from paceline.core.params.average import SlotGradient, Vectors, average_into
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.core.params.sparse_gradients import SharedSparseGradient
from paceline.hosts.allreduce.compressed_allreduce import CodedParts
from paceline.hosts.allreduce.dense_buffers import GradientParts
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.allreduce.peers import Peers, PeerSender
from paceline.hosts.allreduce.sparse_allgather import TableParts
from paceline.hosts.codecs.codec import Codec
from paceline.network.tensor_inbox import PIECE_BYTES
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessage

FOR_ALL_BYTES = 2**15  # up to this size, sending everything to all hosts is faster than reduce-scatter and all-gather
_LOOK_S = 0.5

logger = logging.getLogger(__name__)


def is_for_all(table: FlatLayout) -> bool:
    """True if the dense gradients are so small that each host averages all of them, not only a shard."""
    return sum(size * vector_dtype(vector).itemsize for vector, size in table.dense_sizes.items()) <= FOR_ALL_BYTES


class Reducers:
    """This host's side of the all-reduce of optimizer ``index``: averages one shard, and receives the other shards.

    ``hosts``: first worker of a host -> all its workers. ``averages``: memory for the averages. ``is_lost(hosts)``
    returns True if the coordinator or one of these hosts will send nothing more. ``is_for_all``: each host averages all
    gradients, without a codec.
    """

    def __init__(
        self,
        index: int,
        peers: Peers,
        table: FlatLayout,
        buckets: Sequence[Bucket],
        averages: SlotGradient,
        hosts: Mapping[int, Sequence[int]],
        is_lost: Callable[[Sequence[int]], bool],
        *,
        is_for_all: bool,
        codec: Codec | None = None,
    ) -> None:
        self._index, self._peers, self._rank, self._is_lost = index, peers, peers.rank, is_lost
        self.members = sorted([self._rank, *peers.others])
        self._hosts = [hosts[member] for member in self.members]
        self.workers = sorted(worker for host in self._hosts for worker in host)
        self._is_for_all = is_for_all
        vectors = {vector: averages.gradient[vector] for vector in table.dense_sizes}
        if codec is None or is_for_all:
            self._parts = GradientParts(self._rank, self.members, buckets, vectors, is_for_all=is_for_all)
        else:
            self._parts = CodedParts(self._rank, self.members, buckets, vectors, codec, peers.flush)
        entries = [(param, entry) for param, entry in enumerate(table.entries) if entry.row]
        tables = [TableParts(param, entry, self._rank, self.members, averages) for param, entry in entries]
        # chunk index -> buffers of a sparse gradient; these indices follow those of the dense gradient chunks
        self._tables = dict(enumerate(tables, len(self._parts.cells)))
        lock = threading.RLock()
        self._changed = threading.Condition(lock)  # notified when all averages have arrived, or will not arrive
        self._has_work = threading.Condition(lock)  # notified when the averaging thread has something to do
        cells = [*self._parts.owned, *self._tables]
        self._gathering = reduce_scatter.ArrivedGradients(self._rank, self.members, cells, is_for_all=self._is_for_all)
        self.has_ended = False
        self.is_on = False
        self._sent: dict[int, int] = {}  # gradient chunk -> the last step whose average was sent
        self._rows_sent = 0  # the last step whose sparse rows were sent
        # sends averages to the other hosts; used only by the averaging thread
        self._averages_post = PeerSender(peers, index)
        self._thread = threading.Thread(target=self._average_forever, name="paceline-reducer", daemon=True)
        peers.add(index, self)

    def use(self, own: Vectors, own_rows: Callable[[int], SharedSparseGradient], to: SlotGradient | None) -> None:
        """Sets the source of this host's gradients. ``own_rows(param)`` returns a sparse gradient. ``to``: a
        second buffer for the averages, or None."""
        self._own_rows, self._to = own_rows, to
        self._parts.use(own)
        if not self._is_for_all:
            self._thread.start()

    def stop(self) -> None:
        self.is_on = False
        self._end()

    def _end(self) -> None:
        with self._changed:
            self.has_ended = True
            self._changed.notify_all()
            self._has_work.notify_all()

    def begin_average(self, number: int, *, is_on: bool) -> None:
        with self._changed:
            self.is_on = is_on
            if number != self._gathering.number:
                if self._gathering.has_counted:
                    self._parts.applied(self._gathering.number)
                self._gathering.begin_gathering(number)
                self._changed.notify_all()
                self._wake()

    def _wake(self) -> None:
        """Wakes only threads that have something to do, since a needless wake-up takes longer than this check."""
        gathering, number = self._gathering, self._gathering.number
        if not self._is_for_all and (gathering.has_next or gathering.is_averaged):
            self._has_work.notify_all()
        is_done = gathering.are_all_given(number) if self._is_for_all else gathering.is_whole(number)
        if is_done or gathering.is_off(number):
            self._changed.notify_all()

    # --- own gradients ---

    def reduce(self, buckets: Iterable[int], *, is_all: bool = False) -> None:
        """Sends these buckets of gradients to the hosts that average them. ``is_all``: also sends all sparse rows."""
        post = PeerSender(self._peers, self._index)
        self._send_parts(post, buckets)
        if is_all:
            self._send_rows(post)
            given = reduce_scatter.GradientsSent(self._index, self._gathering.number)
            post.put_to_all(given)
        post.send()
        if is_all:
            self.heard(self._rank, given, 0)

    def _send_parts(self, post: PeerSender, places: Iterable[int]) -> None:
        number = self._gathering.number
        for place in places:
            for cell in self._parts.of[place]:
                said = reduce_scatter.GradientShare(self._index, number, cell)
                for other in self._peers.others:
                    if part := self._parts.part(cell, other, number):
                        post.put(other, said, part)
                self.heard(self._rank, said, 0)

    def _send_rows(self, post: PeerSender) -> None:
        number = self._gathering.number
        if self._tables and self._rows_sent == number:
            self._peers.flush()  # blocks until the earlier rows have arrived: their buffer is overwritten now
        self._rows_sent = number
        for cell, table in self._tables.items():
            count, payload = table.give(self._own_rows(table.param), number)
            size = len(payload)
            for start in range(0, max(size, 1), PIECE_BYTES):
                stop = min(start + PIECE_BYTES, size)
                said = reduce_scatter.SentRows(self._index, number, cell, count, start, stop == size)
                for other in self._peers.others:
                    post.put(other, said, payload[start:stop])
            self.heard(self._rank, said, 0)

    def finish_average(self, number: int, weights: Mapping[int, float]) -> bool:
        if not weights:
            return False
        by_host = [sum(weights.get(worker, 0.0) for worker in host) for host in self._hosts]
        total = sum(by_host)
        with self._changed:
            self._gathering.set_shares(number, [weight / total for weight in by_host])
            self._wake()
        is_here = self._await_whole(number)
        if is_here and self._to is not None:
            for vector, averages in self._parts.averages.items():
                self._to.gradient[vector].copy_(averages)
            for table in self._tables.values():
                table.lay_average(self._to)
        return is_here

    def _await_whole(self, number: int) -> bool:
        with self._changed:
            # Checks for cancellation first: even a complete average may have been cancelled.
            while not self._gathering.is_off(number):
                if self._gathering.is_whole(number):
                    return True
                if self.has_ended or self._is_lost(self._gathering.missing(number)):
                    return False
                if self._is_for_all and self._gathering.has_next and self._gathering.are_all_given(number):
                    # no need to release the lock: all gradients of this step have arrived
                    self._average(self._gathering.number, self._gathering.shares, *self._gathering.next())
                else:
                    self._changed.wait(_LOOK_S)
            return False

    def off(self) -> None:
        """Tells all hosts that this step's average is not used, and waits until they know."""
        if not self.is_on:
            return
        off = reduce_scatter.AverageCancelled(self._index, self._gathering.number)
        for other in self._peers.others:
            self._peers.send(other, off)
        self.heard(self._rank, off, 0)
        self.flush()

    def flush(self) -> None:
        self._peers.flush()

    # --- messages of other reducers; called by the links' threads ---

    def changed(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def place(self, sender: int, message: Any, size_bytes: int) -> memoryview | None:
        """Returns the memory for a message's payload, or None if the message is invalid."""
        room = None
        match message:
            case reduce_scatter.SentRows(cell=cell) if cell in self._tables:
                return self._tables[cell].place(sender, message, size_bytes)
            case reduce_scatter.GradientShare(cell=cell, number=number):
                room = self._parts.place_part(sender, cell, number)
            case reduce_scatter.AveragedShare(cell=cell):
                room = self._parts.place_average(sender, cell)
        return room if room is not None and len(room) == size_bytes else None

    def heard(self, sender: int, message: Any, size_bytes: int) -> None:
        """Handles a message from another host or from this worker.

        ``size_bytes``: the size of its payload, which is already in its buffer. Raises InvalidMessage.
        """
        if isinstance(message, reduce_scatter.ReducerLetter):
            for one in message.enclosed:
                self._open(sender, one)
            return
        is_own, gathering = sender == self._rank, self._gathering
        if isinstance(message, reduce_scatter.GradientShare | reduce_scatter.AveragedShare) and not (
            size_bytes or is_own
        ):
            raise InvalidMessage(
                f"worker {sender} sent a {type(message).__name__} of part {message.cell} without values"
            )
        if isinstance(message, reduce_scatter.AveragedShare):
            self._parts.came(sender, message.cell)
            return  # wakes no thread: threads wait only for the message that all averages were sent
        with self._changed:
            match message:
                case reduce_scatter.SentRows(number=number, cell=cell):
                    if cell not in self._tables:
                        raise InvalidMessage(f"worker {sender} sent rows of part {cell}, which is not sparse")
                    if not is_own:
                        self._tables[cell].receive(sender, message, size_bytes)
                    if is_own or message.ends:
                        gathering.part(sender, number, cell)
                case reduce_scatter.GradientShare(number=number, cell=cell):
                    gathering.part(sender, number, cell)
                case reduce_scatter.GradientsSent(number=number):
                    gathering.given(sender, number)
                case reduce_scatter.Averaged(number=number):
                    gathering.averaged(sender, number)
                case reduce_scatter.AverageCancelled(number=number):
                    gathering.off(sender, number)
            self._wake()

    def _open(self, sender: int, one: reduce_scatter.EnclosedMessage) -> None:
        if one.data:
            room = self.place(sender, one.said, len(one.data))
            if room is None:
                what = f"{len(one.data)} bytes of a {type(one.said).__name__}"
                raise InvalidMessage(f"worker {sender} has enclosed {what}, which are not expected")
            room[:] = one.data
        self.heard(sender, one.said, len(one.data))

    # --- averaging ---

    def _average_forever(self) -> None:
        while (work := self._next()) is not None:
            self._average(*work)

    def _average(self, number: int, shares: Sequence[float], cell: int, ticket: int) -> None:
        try:
            self._average_cell(number, cell, shares)
        except Exception:  # the coordinator continues without this host's averages
            logger.exception("averaging the gradients of all machines has failed")
            self._end()
        else:
            with self._changed:
                self._gathering.average(number, cell, ticket, shares)

    def _next(self) -> tuple[int, Sequence[float], int, int] | None:
        """Waits for a gradient chunk that all hosts have sent.

        Returns the step number, the hosts' averaging coefficients, the chunk's index and a token for recording its
        average. Returns None when the all-reduce has ended.
        """
        gathering = self._gathering
        while True:
            with self._has_work:
                if self.has_ended:
                    return None
                number = gathering.number
                if gathering.has_next:
                    return number, gathering.shares, *gathering.next()
                is_averaged = gathering.is_averaged
            if is_averaged:
                self._averages_post.put_to_all(reduce_scatter.Averaged(self._index, number))
            self._averages_post.send()
            if is_averaged:
                self.heard(self._rank, reduce_scatter.Averaged(self._index, number), 0)
            with self._has_work:
                while not (self.has_ended or gathering.has_next or gathering.is_averaged):
                    self._has_work.wait()

    def _average_cell(self, number: int, cell: int, shares: Sequence[float]) -> None:
        if cell in self._tables:
            self._tables[cell].average(shares, number)
            return
        if self._sent.get(cell) == number:
            self._peers.flush()  # blocks until the earlier average has arrived: its memory is overwritten now
        average_into(self._parts.total(cell), self._parts.gradients(cell, number), shares)
        if self._is_for_all:
            return
        self._sent[cell] = number
        said, average = reduce_scatter.AveragedShare(self._index, number, cell), self._parts.average(cell, number)
        for other in self._peers.others:
            self._averages_post.put(other, said, average)
