"""Stores an optimizer's state in shared memory, so that any process of the host can take the next step.

Tensors with the shape of their parameter, such as Adam's moments, are in flat vectors with the parameters' layout.
Other values, such as a step count, are *cells*: parameters are sharded in slices called *blocks*
(protocol/partition.py), and each block has its own cells. So updating one block changes nothing that another block
reads.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from paceline.core.params.flat_layout import DTYPES, FlatLayout, vector_dtype
from paceline.core.params.optimizers import StateItem
from paceline.protocol.partition import ALIGN, Piece

# (dtype, offset in bytes, number of values) -> view of the shared memory
Carve = Callable[[torch.dtype, int, int], torch.Tensor]
_LINE = 64


class StatePlan:
    """Computes the offsets of an optimizer's state in shared memory. The layout is the same in every process."""

    def __init__(self, table: FlatLayout, items: Sequence[StateItem], blocks: Sequence[Piece]) -> None:
        self.items, self.blocks = items, blocks
        self._table = table
        self._numbers = {(block.param, block.start): number for number, block in enumerate(blocks)}
        self._starts: dict[int, list[int]] = {}
        for block in blocks:
            self._starts.setdefault(block.param, []).append(block.start)
        # (state key, dtype, name of the flat parameter vector) -> (offset in bytes, number of values)
        self.vectors: dict[tuple[str, str, str], tuple[int, int]] = {}
        self.cells: dict[tuple[int, int, str], int] = {}  # (parameter, start of its slice, state key) -> byte offset
        # The memory begins with one byte for each parameter slice: 1 if the slice has optimizer state.
        place = -(-max(len(blocks), 1) // _LINE) * _LINE
        kept: dict[int, list[StateItem]] = {}
        for item in items:
            if item.kind != "like":
                kept.setdefault(item.param, []).append(item)
                continue
            of = table.entries[item.param].vector
            if (item.key, item.dtype, of) not in self.vectors:
                self.vectors[item.key, item.dtype, of] = (place, table.sizes[of])
                place += -(-table.sizes[of] * DTYPES[item.dtype].itemsize // _LINE) * _LINE
        self._cells_end = [place]
        for block in blocks:  # keeps the step counts and other scalars of consecutive slices contiguous
            for item in kept.get(block.param, ()):
                count = max(1, torch.Size(item.shape).numel())
                self.cells[block.param, block.start, item.key] = place
                place += -(-count * DTYPES[item.dtype].itemsize // _LINE) * _LINE
            self._cells_end.append(place)
        self.size_bytes = place

    def number(self, block: Piece) -> int:
        return self._numbers[block.param, block.start]

    def starts(self, param: int) -> list[int]:
        return self._starts.get(param, [])

    def cells_of(self, first: int, stop: int) -> tuple[int, int]:
        return self._cells_end[first], self._cells_end[stop] - self._cells_end[first]

    def ranges(self, blocks: Sequence[Piece]) -> list[tuple[int, int]]:
        """Returns the byte ranges ``[start, stop)`` of the optimizer state of these parameter slices; adjacent ranges
        are merged.
        """
        found = []
        for block in blocks:
            number, entry = self.number(block), self._table.entries[block.param]
            offset, size = self.cells_of(number, number + 1)
            found += [(number, number + 1), (offset, offset + size)]
            for (_, dtype, of), (first, _) in self.vectors.items():
                if of == entry.vector:
                    item = DTYPES[dtype].itemsize
                    start, stop = entry.offset + block.start, entry.offset + block.stop
                    found.append((first + start * item, first + stop * item))
        merged: list[tuple[int, int]] = []
        for start, stop in sorted(found):
            if merged and start <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(stop, merged[-1][1])
            elif stop > start:
                merged.append((start, stop))
        return merged

    def value_bytes(self, vector: str) -> int:
        """Returns the bytes for one parameter value and its optimizer state."""
        likes = sum(DTYPES[dtype].itemsize for _, dtype, of in self.vectors if of == vector)
        return vector_dtype(vector).itemsize + likes

    def block_bytes(self, block: Piece) -> int:
        """Returns how many bytes a step may change for this parameter slice; with sparse gradients, for one row."""
        entry = self._table.entries[block.param]
        number = self.number(block)
        values = entry.row or block.stop - block.start
        return values * self.value_bytes(entry.vector) + self.cells_of(number, number + 1)[1] + 1


class State:
    """The state of one optimizer in shared memory. ``carve`` returns views of that memory."""

    def __init__(self, table: FlatLayout, plan: StatePlan, carve: Carve) -> None:
        self._table, self.plan, self._carve = table, plan, carve
        # True if some state is a Python number, which is always copied, since it cannot be a view of shared memory.
        self.has_numbers = any(item.kind in ("int", "float") for item in plan.items)
        self.present = carve(torch.uint8, 0, max(len(plan.blocks), 1))
        self._vectors = {key: carve(DTYPES[key[1]], offset, count) for key, (offset, count) in plan.vectors.items()}
        self._items: dict[int, list[tuple[StateItem, dict[int, torch.Tensor]]]] = {}
        for item in plan.items:
            entry = table.entries[item.param]
            if item.kind == "like":
                start, count = entry.offset, -(-entry.size // ALIGN) * ALIGN
                memory = {0: self._vectors[item.key, item.dtype, entry.vector][start : start + count]}
            else:
                numel = torch.Size(item.shape).numel()
                memory = {
                    start: carve(DTYPES[item.dtype], plan.cells[item.param, start, item.key], numel).view(item.shape)
                    for start in plan.starts(item.param)
                }
            self._items.setdefault(item.param, []).append((item, memory))

    def block_state(self, block: Piece, *, whole: bool) -> dict[str, Any]:
        """Returns the optimizer state of one parameter slice, as views of shared memory. Empty if there is none yet."""
        if not self.present[self.plan.number(block)]:
            return {}
        state: dict[str, Any] = {}
        for item, memory in self._items.get(block.param, ()):
            state[item.key] = alias = self._alias(item, memory, block, whole)
            if item.kind in ("int", "float"):
                state[item.key] = int(alias) if item.kind == "int" else float(alias)
        return state

    def save(self, block: Piece, state: dict[str, Any], *, whole: bool) -> None:
        """Copies new state to shared memory, and replaces new tensors in ``state`` by views of that memory."""
        if not any(value is not None for value in state.values()):
            return
        for item, memory in self._items.get(block.param, ()):
            value = state.get(item.key)
            if value is None:
                continue
            alias = self._alias(item, memory, block, whole)
            if item.kind in ("int", "float"):
                alias.fill_(float(value))
            elif value.data_ptr() != alias.data_ptr():
                alias.copy_(value)
                state[item.key] = alias
        self.present[self.plan.number(block)] = 1

    @property
    def is_empty(self) -> bool:
        return not self.plan.items

    def fill(self, param: int, state: dict[str, Any]) -> None:
        """Copies the state of a whole parameter from the user's optimizer to shared memory."""
        for start in self.plan.starts(param):
            self.save(self._all_of(param, start), dict(state), whole=True)

    def clear(self) -> None:
        self.present.zero_()

    def view(self, param: int) -> dict[str, Any]:
        """Returns a whole parameter's state for the user's optimizer, with views of shared memory."""
        starts = self.plan.starts(param)
        return self.block_state(self._all_of(param, starts[0]), whole=True) if starts else {}

    def beside(self, vector: str, start: int, stop: int) -> list[torch.Tensor]:
        """Returns flat views of state such as Adam's moments, for values ``[start, stop)`` of a parameter vector."""
        return [memory[start:stop] for (_, _, of), memory in self._vectors.items() if of == vector]

    def cells(self, first: int, stop: int) -> list[torch.Tensor]:
        """Returns uint8 views of the small state of the parameter slices ``[first, stop)``: the flags that say whether
        a slice has state, and scalars such as step counts.
        """
        offset, size = self.plan.cells_of(first, stop)
        cells = [self._carve(torch.uint8, offset, size)] if size else []
        return [self.present[first:stop], *cells]

    def _all_of(self, param: int, start: int) -> Piece:
        """Returns a slice that spans the whole parameter, but uses the step count of the stored slice that begins at
        ``start``.
        """
        return Piece(param, start, -(-self._table.entries[param].size // ALIGN) * ALIGN)

    def _alias(self, item: StateItem, memory: dict[int, torch.Tensor], block: Piece, whole: bool) -> torch.Tensor:
        if item.kind != "like":
            return memory[block.start]
        values, entry = memory[0], self._table.entries[block.param]
        if whole:
            return values.as_strided(entry.shape, entry.stride, values.storage_offset())
        if entry.row:
            return values[block.start : min(block.stop, entry.size)].view(-1, entry.row)
        return values[block.start : block.stop]
