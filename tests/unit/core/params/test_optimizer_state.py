"""An optimizer's state in shared memory: any process can go on with any piece of any parameter."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout, build_layout
from paceline.core.params.optimizer_state import OptimizerStateLayout, SharedOptimizerState, ViewFactory
from paceline.core.params.optimizers import OptimizerStateItem
from paceline.protocol.partition import ALIGN, ParamSlice, padded_size, partition


def make_layout(*tensors: torch.Tensor) -> FlatLayout:
    return build_layout((f"p{number}", 0, tensor) for number, tensor in enumerate(tensors))


def per_value_items(table: FlatLayout, key: str, dtype: str = "float32") -> list[OptimizerStateItem]:
    return [OptimizerStateItem(param, key, "like", dtype, entry.shape) for param, entry in enumerate(table.entries)]


def scalar_items(
    table: FlatLayout, key: str, kind: str = "tensor", shape: tuple[int, ...] = ()
) -> list[OptimizerStateItem]:
    dtype = "float32" if kind == "tensor" else "float64"
    return [OptimizerStateItem(param, key, kind, dtype, shape) for param in range(len(table.entries))]


class StateMemory:
    """One area of state, as each process maps it."""

    def __init__(
        self, table: FlatLayout, items: list[OptimizerStateItem], blocks: Sequence[ParamSlice] | None = None
    ) -> None:
        wholes = [
            ParamSlice(param, 0, padded_size(entry.numel)) for param, entry in enumerate(table.entries) if entry.numel
        ]
        self.table, self.plan = table, OptimizerStateLayout(table, items, wholes if blocks is None else blocks)
        self._bytes = torch.zeros(max(self.plan.size_bytes, 1), dtype=torch.uint8)

    def view(self) -> SharedOptimizerState:
        return SharedOptimizerState(self.table, self.plan, self.view_allocator)

    @property
    def view_allocator(self) -> ViewFactory:
        def cut(dtype: torch.dtype, offset: int, count: int) -> torch.Tensor:
            assert offset + count * dtype.itemsize <= self.plan.size_bytes
            return self._bytes[offset : offset + count * dtype.itemsize].view(dtype)

        return cut


def full_slice(table: FlatLayout, param: int) -> ParamSlice:
    return ParamSlice(param, 0, padded_size(table.entries[param].numel))


def states_equal(state: dict[str, Any], other: dict[str, Any]) -> bool:
    return state.keys() == other.keys() and all(torch.equal(state[key], other[key]) for key in state)


def test_unstepped_parameter_has_no_state() -> None:
    table = make_layout(torch.zeros(3), torch.zeros(4))
    memory = StateMemory(table, per_value_items(table, "mean"))
    memory.view().save_block_state(full_slice(table, 1), {"mean": torch.ones(64)}, keep_shapes=False)
    assert memory.view().param_state(0) == {}
    assert memory.view().param_state(1) != {}


@pytest.mark.parametrize("state", [{}, {"mean": None}])
def test_stateless_step_leaves_no_state(state: dict[str, Any]) -> None:
    """SGD without momentum keeps an empty dictionary, or None under the key."""
    table = make_layout(torch.zeros(3))
    memory = StateMemory(table, per_value_items(table, "mean"))
    memory.view().save_block_state(full_slice(table, 0), state, keep_shapes=False)
    assert memory.view().param_state(0) == {}


def test_loaded_values_alias_shared_memory() -> None:
    table = make_layout(torch.zeros(3))
    memory = StateMemory(table, per_value_items(table, "mean") + scalar_items(table, "step"))
    memory.view().save_block_state(
        full_slice(table, 0), {"mean": torch.ones(64), "step": torch.tensor(1.0)}, keep_shapes=False
    )
    first_view = memory.view().block_state(full_slice(table, 0), keep_shapes=False)
    first_view["mean"][1] = 7.0
    first_view["step"] += 1
    second_view = memory.view().param_state(0)
    assert (second_view["mean"].tolist(), second_view["step"].item()) == ([1.0, 7.0, 1.0], 2.0)


def test_saved_values_reach_shared_memory() -> None:
    """A step that makes its state anew must go on with what others see."""
    table = make_layout(torch.zeros(64))
    memory = StateMemory(table, per_value_items(table, "mean") + scalar_items(table, "step"))
    state = {"mean": torch.ones(64), "step": torch.tensor(1.0)}
    memory.view().save_block_state(full_slice(table, 0), state, keep_shapes=False)
    state["mean"].fill_(3.0)
    state["step"] += 1
    second_view = memory.view().param_state(0)
    assert (second_view["mean"].sum().item(), second_view["step"].item()) == (192.0, 2.0)


@pytest.mark.parametrize(
    ("kind", "value"), [("int", 0), ("int", 2**53), ("int", -3), ("float", 0.1), ("float", -1e300)]
)
def test_scalars_keep_value_and_type(kind: str, value: float) -> None:
    table = make_layout(torch.zeros(3))
    memory = StateMemory(table, scalar_items(table, "count", kind))
    memory.view().save_block_state(full_slice(table, 0), {"count": value}, keep_shapes=True)
    loaded = memory.view().param_state(0)["count"]
    assert loaded == value
    assert type(loaded) is type(value)


def test_bool_loads_as_number() -> None:
    table = make_layout(torch.zeros(3))
    memory = StateMemory(table, scalar_items(table, "done", "int"))
    memory.view().save_block_state(full_slice(table, 0), {"done": True}, keep_shapes=True)
    assert memory.view().param_state(0)["done"] == 1


@pytest.mark.parametrize("shape", [(), (1,), (3, 2), (0,)])
def test_tensors_of_other_shapes_are_preserved(shape: tuple[int, ...]) -> None:
    table = make_layout(torch.zeros(5), torch.zeros(5))
    memory = StateMemory(table, scalar_items(table, "rows", shape=shape) + per_value_items(table, "mean"))
    for param in (0, 1):
        state = {"rows": torch.full(shape, param + 1.5), "mean": torch.full((5,), param + 7.0)}
        memory.view().save_block_state(full_slice(table, param), state, keep_shapes=True)
    for param in (0, 1):
        state = memory.view().param_state(param)
        assert torch.equal(state["rows"], torch.full(shape, param + 1.5))
        assert torch.equal(state["mean"], torch.full((5,), param + 7.0))


@pytest.mark.parametrize("parts", [1, 2, 4])
def test_sparse_table_state_is_loaded_in_whole_rows(parts: int) -> None:
    dense, weight = torch.zeros(50), torch.randn(101, 5)
    table = build_layout([("dense", 0, dense), ("table", 0, weight)], {id(weight)})
    blocks = [piece for share in partition_layout(table, parts) for piece in share]
    memory = StateMemory(table, per_value_items(table, "mean"), blocks)
    memory.view().write_param_state(1, {"mean": weight.clone()})
    pieces = [piece for piece in blocks if piece.param_index == 1]
    loaded = [memory.view().block_state(piece, keep_shapes=False)["mean"] for piece in pieces]
    assert torch.equal(torch.cat(loaded), weight)
    loaded[-1].fill_(3.0)
    assert torch.equal(memory.view().param_state(1)["mean"][-len(loaded[-1]) :], loaded[-1])
    assert not memory.view().param_state(0)


def partition_layout(table: FlatLayout, parts: int) -> tuple[tuple[ParamSlice, ...], ...]:
    entries = table.entries
    return partition([entry.numel for entry in entries], parts, alignments=[entry.split_alignment for entry in entries])


LAYOUTS = {
    "transposed": torch.arange(12.0).view(3, 4).t(),
    "channels_last": torch.arange(120.0).view(2, 3, 4, 5).to(memory_format=torch.channels_last),
    "scalar": torch.tensor(4.0),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_state_view_has_parameter_shape_and_strides(layout: str) -> None:
    """A piece lies as its range of the parameter does, so that one value's state is beside the value."""
    tensor = LAYOUTS[layout]
    table = make_layout(torch.zeros(7), tensor)
    memory = StateMemory(table, per_value_items(table, "mean"))
    memory.view().save_block_state(full_slice(table, 1), {"mean": tensor.clone()}, keep_shapes=True)
    shown = memory.view().param_state(1)["mean"]
    assert shown.shape == tensor.shape
    assert torch.equal(shown, tensor)
    flat = torch.zeros(padded_size(tensor.numel()))
    # The same layout as the vector's.
    table.param_view(table.entries[1], torch.cat([torch.zeros(ALIGN), flat]))[...] = 0
    vector = torch.zeros(table.vector_sizes["float32"])
    table.param_view(table.entries[1], vector).copy_(tensor)
    piece = memory.view().block_state(full_slice(table, 1), keep_shapes=False)["mean"]
    assert torch.equal(piece, vector[ALIGN:])


def test_keys_dtypes_and_parameters_do_not_share_memory() -> None:
    table = make_layout(torch.zeros(70), torch.zeros(3, dtype=torch.bfloat16), torch.zeros(5), torch.zeros(0))
    items = (
        per_value_items(table, "mean")
        + per_value_items(table, "wide", "float64")
        + scalar_items(table, "step")
        + scalar_items(table, "count", "int")
    )
    memory = StateMemory(table, items)
    for param, entry in enumerate(table.entries[:3]):
        state = {
            "mean": torch.full(entry.shape, param + 0.25),
            "wide": torch.full(entry.shape, param + 0.5, dtype=torch.float64),
            "step": torch.tensor(param + 1.0),
            "count": param + 10,
        }
        memory.view().save_block_state(full_slice(table, param), state, keep_shapes=True)
    assert memory.view().param_state(3) == {}
    for param, entry in enumerate(table.entries[:3]):
        state = memory.view().param_state(param)
        assert torch.equal(state["mean"], torch.full(entry.shape, param + 0.25))
        assert torch.equal(state["wide"], torch.full(entry.shape, param + 0.5, dtype=torch.float64))
        assert (state["step"].item(), state["count"]) == (param + 1.0, param + 10)


@given(
    st.lists(
        st.tuples(st.integers(0, 200), st.sampled_from(["float32", "bfloat16", "complex128"])), min_size=1, max_size=6
    )
)
def test_state_plan_is_deterministic(of: list[tuple[int, str]]) -> None:
    table = make_layout(*(torch.zeros(size, dtype=DTYPES_BY_NAME[dtype]) for size, dtype in of))
    items = per_value_items(table, "mean") + scalar_items(table, "step")
    blocks = partition_slices([entry.numel for entry in table.entries], 3)
    one, other = OptimizerStateLayout(table, items, blocks), OptimizerStateLayout(table, tuple(items), tuple(blocks))
    assert (one.state_vector_locations, one.scalar_offsets, one.size_bytes) == (
        other.state_vector_locations,
        other.scalar_offsets,
        other.size_bytes,
    )


def partition_slices(sizes: list[int], parts: int) -> list[ParamSlice]:
    return [piece for part in partition(sizes, parts) for piece in part]


@given(st.lists(st.integers(0, 400), min_size=1, max_size=5), st.integers(1, 6))
def test_each_block_has_separate_scalars(sizes: list[int], parts: int) -> None:
    """Pieces of one parameter are stepped at different times: each counts its own steps, in memory that all see."""
    table, pieces = make_layout(*(torch.zeros(size) for size in sizes)), partition_slices(sizes, parts)
    memory = StateMemory(
        table,
        per_value_items(table, "mean") + scalar_items(table, "step") + scalar_items(table, "count", "int"),
        pieces,
    )
    first_view, second_view = memory.view(), memory.view()
    for number, piece in enumerate(pieces):
        assert second_view.block_state(piece, keep_shapes=False) == {}
        values = torch.full((piece.stop - piece.start,), number + 0.5)
        first_view.save_block_state(
            piece, {"mean": values, "step": torch.tensor(number + 1.0), "count": number}, keep_shapes=False
        )
    for number, piece in enumerate(pieces):
        state = second_view.block_state(piece, keep_shapes=False)
        assert state["mean"].tolist() == [number + 0.5] * (piece.stop - piece.start)
        assert (state["step"].item(), state["count"]) == (number + 1.0, number)
        state["step"] += 100  # an alias: what one process counts the other reads
        assert first_view.block_state(piece, keep_shapes=False)["step"].item() == number + 101.0
    for param, size in enumerate(sizes):
        shown = first_view.param_state(param)
        first = next((n for n, piece in enumerate(pieces) if piece.param_index == param), None)
        assert (first is None) == (shown == {}) == (size == 0)
        if first is not None:
            assert (shown["step"].item(), shown["count"]) == (first + 101.0, first)
            assert shown["mean"].shape == (size,)


@given(st.lists(st.integers(0, 400), min_size=1, max_size=4), st.integers(1, 6))
def test_loaded_state_reaches_all_blocks(sizes: list[int], parts: int) -> None:
    table, pieces = make_layout(*(torch.zeros(size) for size in sizes)), partition_slices(sizes, parts)
    memory = StateMemory(
        table,
        per_value_items(table, "mean") + scalar_items(table, "step") + scalar_items(table, "count", "float"),
        pieces,
    )
    for param, size in enumerate(sizes):
        if size:
            state = {"mean": torch.arange(size) + 1000.0 * param, "step": torch.tensor(7.0), "count": param + 0.5}
            memory.view().write_param_state(param, state)
    for piece in pieces:
        state = memory.view().block_state(piece, keep_shapes=False)
        real = max(0, min(piece.stop, sizes[piece.param_index]) - piece.start)
        assert torch.equal(
            state["mean"][:real], torch.arange(piece.start, piece.start + real) + 1000.0 * piece.param_index
        )
        assert (state["step"].item(), state["count"]) == (7.0, piece.param_index + 0.5)


def test_stepping_one_slice_gives_other_slices_no_state() -> None:
    table = make_layout(torch.zeros(128))
    memory = StateMemory(
        table, per_value_items(table, "mean") + scalar_items(table, "step"), partition_slices([128], 2)
    )
    memory.view().save_block_state(
        ParamSlice(0, 64, 128), {"mean": torch.ones(64), "step": torch.tensor(1.0)}, keep_shapes=False
    )
    assert memory.view().block_state(ParamSlice(0, 0, 64), keep_shapes=False) == {}
    assert memory.view().block_state(ParamSlice(0, 64, 128), keep_shapes=False)["step"].item() == 1.0


@pytest.mark.parametrize("parts", [1, 3])
def test_cleared_state_is_empty_in_every_view(parts: int) -> None:
    table = make_layout(torch.zeros(200), torch.zeros(70))
    memory = StateMemory(
        table, per_value_items(table, "mean") + scalar_items(table, "step"), partition_slices([200, 70], parts)
    )
    for param, size in enumerate((200, 70)):
        memory.view().write_param_state(param, {"mean": torch.ones(size), "step": torch.tensor(2.0)})
    second_view = memory.view()
    assert second_view.param_state(1)["step"].item() == 2.0
    memory.view().clear()
    assert second_view.param_state(0) == second_view.param_state(1) == {}


@pytest.mark.parametrize(("kind", "numbers"), [("int", True), ("float", True), ("tensor", False)])
def test_only_python_scalars_need_reload(kind: str, numbers: bool) -> None:
    table = make_layout(torch.zeros(3))
    assert StateMemory(table, scalar_items(table, "step", kind)).view().has_python_numbers is numbers
