"""Stores an optimizer's state in shared memory, so that any process of the host can take the next step.

Tensors with the shape of their parameter, such as Adam's moments, are in flat vectors with the parameters' layout.
Other values, such as a step count, are *scalars*. Parameters are sharded in slices called *blocks*
(protocol/partition.py), and each block has its own scalars. So updating one block changes nothing that another block
reads.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout, vector_dtype
from paceline.core.params.optimizers import OptimizerStateItem
from paceline.protocol.partition import ALIGN, ParamSlice

# (dtype, offset in bytes, number of values) -> view of the shared memory
ViewFactory = Callable[[torch.dtype, int, int], torch.Tensor]
_CACHE_LINE_BYTES = 64


class OptimizerStateLayout:
    """Computes the offsets of an optimizer's state in shared memory. The layout is the same in every process."""

    def __init__(
        self, param_layout: FlatLayout, items: Sequence[OptimizerStateItem], blocks: Sequence[ParamSlice]
    ) -> None:
        self.items = items
        self.blocks = blocks
        self._param_layout = param_layout
        self._block_index_by_param_and_start = {
            (block.param_index, block.start): index for index, block in enumerate(blocks)
        }
        self._block_starts_by_param: dict[int, list[int]] = {}
        for block in blocks:
            self._block_starts_by_param.setdefault(block.param_index, []).append(block.start)
        # (state key, dtype, name of the flat parameter vector) -> (offset in bytes, number of values)
        self.state_vector_locations: dict[tuple[str, str, str], tuple[int, int]] = {}
        # (parameter, start of its slice, state key) -> byte offset.
        self.scalar_offsets: dict[tuple[int, int, str], int] = {}
        # The memory begins with one byte for each parameter slice: 1 if the slice has optimizer state.
        offset = -(-max(len(blocks), 1) // _CACHE_LINE_BYTES) * _CACHE_LINE_BYTES
        scalars_by_param: dict[int, list[OptimizerStateItem]] = {}
        for item in items:
            if item.kind != "like":
                scalars_by_param.setdefault(item.param_index, []).append(item)
                continue
            vector_name = param_layout.entries[item.param_index].vector_name
            if (item.key, item.dtype, vector_name) not in self.state_vector_locations:
                self.state_vector_locations[item.key, item.dtype, vector_name] = (
                    offset,
                    param_layout.vector_sizes[vector_name],
                )
                offset += (
                    -(
                        -param_layout.vector_sizes[vector_name]
                        * DTYPES_BY_NAME[item.dtype].itemsize
                        // _CACHE_LINE_BYTES
                    )
                    * _CACHE_LINE_BYTES
                )
        self._scalar_byte_bounds_per_block = [offset]
        for block in blocks:  # keeps the step counts and other scalars of consecutive slices contiguous
            for item in scalars_by_param.get(block.param_index, ()):
                count = max(1, torch.Size(item.shape).numel())
                self.scalar_offsets[block.param_index, block.start, item.key] = offset
                offset += -(-count * DTYPES_BY_NAME[item.dtype].itemsize // _CACHE_LINE_BYTES) * _CACHE_LINE_BYTES
            self._scalar_byte_bounds_per_block.append(offset)
        self.size_bytes = offset

    def block_index(self, block: ParamSlice) -> int:
        return self._block_index_by_param_and_start[block.param_index, block.start]

    def block_starts(self, param: int) -> list[int]:
        return self._block_starts_by_param.get(param, [])

    def scalars_offset_and_size(self, first: int, stop: int) -> tuple[int, int]:
        return self._scalar_byte_bounds_per_block[first], self._scalar_byte_bounds_per_block[
            stop
        ] - self._scalar_byte_bounds_per_block[first]

    def state_byte_ranges(self, blocks: Sequence[ParamSlice]) -> list[tuple[int, int]]:
        """Returns the byte ranges ``[start, stop)`` of the optimizer state of these parameter slices; adjacent ranges
        are merged.
        """
        ranges = []
        for block in blocks:
            index = self.block_index(block)
            entry = self._param_layout.entries[block.param_index]
            offset, size = self.scalars_offset_and_size(index, index + 1)
            ranges += [(index, index + 1), (offset, offset + size)]
            for (_, dtype, vector_name), (first, _) in self.state_vector_locations.items():
                if vector_name == entry.vector_name:
                    itemsize = DTYPES_BY_NAME[dtype].itemsize
                    start = entry.offset + block.start
                    stop = entry.offset + block.stop
                    ranges.append((first + start * itemsize, first + stop * itemsize))
        merged: list[tuple[int, int]] = []
        for start, stop in sorted(ranges):
            if merged and start <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(stop, merged[-1][1])
            elif stop > start:
                merged.append((start, stop))
        return merged

    def param_and_state_element_bytes(self, vector: str) -> int:
        """Returns the size in bytes of one parameter element plus its optimizer state."""
        state_bytes = sum(
            DTYPES_BY_NAME[dtype].itemsize
            for _, dtype, vector_name in self.state_vector_locations
            if vector_name == vector
        )
        return vector_dtype(vector).itemsize + state_bytes

    def block_backup_bytes(self, block: ParamSlice) -> int:
        """Returns how many bytes a step may change in this parameter slice, or in one row if its gradient is sparse."""
        entry = self._param_layout.entries[block.param_index]
        index = self.block_index(block)
        numel = entry.sparse_row_length or block.stop - block.start
        return (
            numel * self.param_and_state_element_bytes(entry.vector_name)
            + self.scalars_offset_and_size(index, index + 1)[1]
            + 1
        )


class SharedOptimizerState:
    """The state of one optimizer in shared memory. ``make_view`` returns views of that memory."""

    def __init__(self, param_layout: FlatLayout, layout: OptimizerStateLayout, make_view: ViewFactory) -> None:
        self._param_layout = param_layout
        self.layout = layout
        self._make_view = make_view
        # True if some state is a Python number. A number cannot be a view of shared memory, so it is always copied.
        self.has_python_numbers = any(item.kind in ("int", "float") for item in layout.items)
        self.block_has_state = make_view(torch.uint8, 0, max(len(layout.blocks), 1))
        self._state_vectors = {
            key: make_view(DTYPES_BY_NAME[key[1]], offset, count)
            for key, (offset, count) in layout.state_vector_locations.items()
        }
        self._items_by_param: dict[int, list[tuple[OptimizerStateItem, dict[int, torch.Tensor]]]] = {}
        for item in layout.items:
            entry = param_layout.entries[item.param_index]
            if item.kind == "like":
                start = entry.offset
                count = -(-entry.numel // ALIGN) * ALIGN
                memory = {0: self._state_vectors[item.key, item.dtype, entry.vector_name][start : start + count]}
            else:
                numel = torch.Size(item.shape).numel()
                memory = {
                    start: make_view(
                        DTYPES_BY_NAME[item.dtype], layout.scalar_offsets[item.param_index, start, item.key], numel
                    ).view(item.shape)
                    for start in layout.block_starts(item.param_index)
                }
            self._items_by_param.setdefault(item.param_index, []).append((item, memory))

    def block_state(self, block: ParamSlice, *, keep_shapes: bool) -> dict[str, Any]:
        """Returns the optimizer state of one parameter slice, as views of shared memory. Empty if there is none yet."""
        if not self.block_has_state[self.layout.block_index(block)]:
            return {}
        state: dict[str, Any] = {}
        for item, memory in self._items_by_param.get(block.param_index, ()):
            view = self._item_view(item, memory, block, keep_shapes)
            state[item.key] = view
            if item.kind in ("int", "float"):
                state[item.key] = int(view) if item.kind == "int" else float(view)
        return state

    def save_block_state(self, block: ParamSlice, state: dict[str, Any], *, keep_shapes: bool) -> None:
        """Copies new state to shared memory, and replaces new tensors in ``state`` by views of that memory."""
        if not any(value is not None for value in state.values()):
            return
        for item, memory in self._items_by_param.get(block.param_index, ()):
            value = state.get(item.key)
            if value is None:
                continue
            view = self._item_view(item, memory, block, keep_shapes)
            if item.kind in ("int", "float"):
                view.fill_(float(value))
            elif value.data_ptr() != view.data_ptr():
                view.copy_(value)
                state[item.key] = view
        self.block_has_state[self.layout.block_index(block)] = 1

    @property
    def is_stateless_optimizer(self) -> bool:
        return not self.layout.items

    def write_param_state(self, param: int, state: dict[str, Any]) -> None:
        """Copies the state of a whole parameter from the user's optimizer to shared memory."""
        state = dict(state)  # the first block replaces the tensors by views, so later blocks copy only scalars
        for start in self.layout.block_starts(param):
            self.save_block_state(self._whole_param_slice(param, start), state, keep_shapes=True)

    def holds(self, tensor: torch.Tensor) -> bool:
        """True if the dense ``tensor`` is a view of this state."""
        return tensor.is_cpu and 0 <= tensor.data_ptr() - self.block_has_state.data_ptr() < self.layout.size_bytes

    def clear(self) -> None:
        self.block_has_state.zero_()

    def param_state(self, param: int) -> dict[str, Any]:
        """Returns a whole parameter's state for the user's optimizer, with views of shared memory."""
        starts = self.layout.block_starts(param)
        return self.block_state(self._whole_param_slice(param, starts[0]), keep_shapes=True) if starts else {}

    def elementwise_views(self, vector: str, start: int, stop: int) -> list[torch.Tensor]:
        """Returns flat views of state such as Adam's moments, for values ``[start, stop)`` of a parameter vector."""
        return [
            memory[start:stop] for (_, _, vector_name), memory in self._state_vectors.items() if vector_name == vector
        ]

    def scalar_views(self, first: int, stop: int) -> list[torch.Tensor]:
        """Returns uint8 views of the small state of the parameter slices ``[first, stop)``: the flags that say whether
        a slice has state, and scalars such as step counts.
        """
        offset, size = self.layout.scalars_offset_and_size(first, stop)
        scalars = [self._make_view(torch.uint8, offset, size)] if size else []
        return [self.block_has_state[first:stop], *scalars]

    def _whole_param_slice(self, param: int, start: int) -> ParamSlice:
        """Returns a slice that spans the whole parameter, but uses the step count of the stored slice that begins at
        ``start``.
        """
        return ParamSlice(param, start, -(-self._param_layout.entries[param].numel // ALIGN) * ALIGN)

    def _item_view(
        self, item: OptimizerStateItem, memory: dict[int, torch.Tensor], block: ParamSlice, keep_shapes: bool
    ) -> torch.Tensor:
        if item.kind != "like":
            return memory[block.start]
        values = memory[0]
        entry = self._param_layout.entries[block.param_index]
        if keep_shapes:
            return values.as_strided(entry.shape, entry.stride, values.storage_offset())
        if entry.sparse_row_length:
            return values[block.start : min(block.stop, entry.numel)].view(-1, entry.sparse_row_length)
        return values[block.start : block.stop]
