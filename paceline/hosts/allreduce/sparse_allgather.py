"""Sends the sparse gradient rows of an embedding table to all hosts. Each host averages all rows itself.

The batches of two hosts have few rows in common, so the average has nearly as many rows as all gradients together. If
each host averaged one shard, most rows would be sent twice.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline.core.params import sparse_gradients
from paceline.core.params.average import WIDE, SlotGradient
from paceline.core.params.flat_layout import ParameterEntry, vector_dtype
from paceline.core.params.sparse_gradients import SharedSparseGradient, SparseGradient
from paceline.network.tensor_bytes import as_bytes
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessage


class TableParts:
    """Averages the gradient of sparse parameter ``param`` over all hosts. ``members``: one worker of each host."""

    def __init__(
        self, param: int, entry: ParameterEntry, rank: int, members: Sequence[int], averages: SlotGradient
    ) -> None:
        self.param, self._entry, self._averages = param, entry, averages
        self._rank, self._members = rank, tuple(members)
        self._area, values = averages.rows[param], averages.gradient[entry.vector]
        self._values = values[entry.offset : entry.offset + entry.size].view(-1, entry.row)
        self._kind = torch.int32 if entry.rows < 2**31 else torch.int64  # the dtype of row indices
        none = SharedSparseGradient(torch.zeros(0, dtype=self._kind), self._values[:0], unique=True)
        self._given = {(member, half): none for member in self._members for half in (0, 1)}
        # sender's rank -> (announced row count, number of bytes received so far)
        self._come = dict.fromkeys(self._members, (0, 0))
        # Two buffers for each host: its rows of the next step may arrive while this step is averaged.
        max_bytes = self._begins(entry.rows) + self._values.nbytes
        self._rooms = {
            (member, half): torch.zeros(max_bytes, dtype=torch.uint8) for member in self._members for half in (0, 1)
        }

    def give(self, own: SharedSparseGradient, number: int) -> tuple[int, memoryview]:
        """Copies this host's sparse gradient to a send buffer. Returns its row count, negative if a row occurs
        twice, and the bytes to send."""
        count = len(own.numbers) if own.unique else -len(own.numbers)
        room = self._rooms[self._rank, number % 2]
        numbers, values = self._places_in(room, count)
        numbers.copy_(own.numbers)
        values[: len(own.values)].copy_(own.values)
        self._given[self._rank, number % 2] = SharedSparseGradient(numbers, values[: len(own.values)], own.unique)
        return count, as_bytes(room[: self._size_bytes(count, len(own.values))])

    def place(self, sender: int, said: reduce_scatter.SentRows, size_bytes: int) -> memoryview | None:
        """Returns the memory for a chunk of another host's sparse gradient, or None if the chunk is invalid."""
        room, stop = self._rooms.get((sender, said.number % 2)), said.start + size_bytes
        if room is None or abs(said.count) > self._entry.rows:
            return None
        if not 0 <= said.start < stop <= self._size_bytes(said.count, abs(said.count)):
            return None
        return as_bytes(room[said.start : stop])

    def receive(self, sender: int, said: reduce_scatter.SentRows, size_bytes: int) -> None:
        """Handles received rows of another host. Raises InvalidMessage if rows are missing or outside the table."""
        count, entry = said.count, self._entry
        if abs(count) > entry.rows:
            raise InvalidMessage(f"received {abs(count)} rows of a table with {entry.rows}")
        is_next, stop = said.start == 0 or self._come[sender] == (count, said.start), said.start + size_bytes
        self._come[sender] = count, stop
        if is_next and not said.ends:
            return
        numbers, values = self._places_in(self._rooms[sender, said.number % 2], count)
        some = InvalidMessage(f"of {abs(count)} rows only some have come, or in no order")
        if not is_next or stop < numbers.nbytes:
            raise some
        if (wrong := sparse_gradients.stray(numbers, self._entry.rows, unique=count >= 0)) is not None:
            raise InvalidMessage(f"received row {wrong} of a table with {self._entry.rows}")
        size = sparse_gradients.count_values(numbers)
        if stop != self._size_bytes(count, size):
            raise some
        self._given[sender, said.number % 2] = SharedSparseGradient(numbers, values[:size], count >= 0)

    def average(self, shares: Sequence[float], number: int) -> None:
        given = [self._given[member, number % 2] for member in self._members]
        total, place, stop = sum(one.numbers.shape[0] for one in given), 0, 0
        if any(one.unique for one in given) or total > self._entry.rows:
            sources = [one.rows for one in given]
            lay_rows(averaged_of(sources, shares, self._entry), self._averages, self.param, self._entry)
            return
        for one, share in zip(given, shares, strict=True):
            count, size = one.numbers.shape[0], one.values.shape[0]
            self._area[place + 1 : place + count + 1] = one.numbers
            torch.mul(one.values, share, out=self._values[stop : stop + size])
            place, stop = place + count, stop + size
        self._area[0] = -total

    def lay_average(self, slot: SlotGradient) -> None:
        lay_rows(rows_of(self._averages, self.param, self._entry), slot, self.param, self._entry)

    def _places_in(self, room: torch.Tensor, count: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns views of a receive buffer: the row indices, and the rows' values."""
        if not count:
            return torch.zeros(0, dtype=self._kind), self._values[:0]
        begins = self._begins(count)
        values = room[begins : self._size_bytes(count, abs(count))].view(self._values.dtype).view(-1, self._entry.row)
        return room[: abs(count) * self._kind.itemsize].view(self._kind), values

    def _begins(self, count: int) -> int:
        """Returns the offset in bytes of the rows' values in a buffer that begins with ``count`` row indices."""
        return -(-abs(count) * self._kind.itemsize // 16) * 16

    def _size_bytes(self, count: int, values: int) -> int:
        return self._begins(count) + values * self._entry.row * self._values.itemsize


def written_of(pushed: SlotGradient, param: int, entry: ParameterEntry) -> SharedSparseGradient:
    return SharedSparseGradient.at(
        pushed.rows[param], pushed.gradient[entry.vector][entry.offset :][: entry.size], entry.row
    )


def rows_of(pushed: SlotGradient, param: int, entry: ParameterEntry) -> SparseGradient:
    return written_of(pushed, param, entry).rows


def lay_rows(some: SparseGradient, pushed: SlotGradient, param: int, entry: ParameterEntry) -> None:
    sparse_gradients.lay(pushed.rows[param], pushed.gradient[entry.vector][entry.offset :][: entry.size], some)


def averaged_of(sources: Sequence[SparseGradient], shares: Sequence[float], entry: ParameterEntry) -> SparseGradient:
    dtype = vector_dtype(entry.vector)
    averaged = sparse_gradients.average(sources, shares, WIDE.get(dtype, dtype))
    return averaged if len(averaged.indices) <= entry.rows else sparse_gradients.summed(averaged.indices, averaged.each)
