"""The table of parameters: where each lies, in its own layout; what cannot be shared is refused by name."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from paceline.core.params.flat_layout import (
    DTYPES_BY_NAME,
    FlatLayout,
    build_layout,
    describe_mismatch,
    dtype_name,
    is_bitwise_equal,
    unique_parameter_names,
    vector_dtype,
)
from paceline.errors import ConfigError
from paceline.protocol.partition import ALIGN, padded_size


def make_layout(*tensors: torch.Tensor) -> FlatLayout:
    return build_layout((f"p{number}", 0, tensor) for number, tensor in enumerate(tensors))


def layout_error(*tensors: torch.Tensor) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        make_layout(*tensors)
    return caught.value


SHAPES = st.lists(st.integers(0, 9), max_size=4).map(tuple)


@given(st.lists(st.tuples(SHAPES, st.sampled_from(sorted(DTYPES_BY_NAME))), max_size=8))
def test_parameters_are_consecutive_and_aligned(of: list[tuple[tuple[int, ...], str]]) -> None:
    table = make_layout(*(torch.zeros(shape, dtype=DTYPES_BY_NAME[dtype]) for shape, dtype in of))
    ends: dict[str, int] = {}
    for number, (entry, (shape, dtype)) in enumerate(zip(table.entries, of, strict=True)):
        assert (entry.name, entry.shape, entry.dtype) == (f"p{number}", shape, dtype)
        assert entry.numel == torch.Size(shape).numel()
        assert entry.offset == ends.get(dtype, 0)
        assert entry.offset % ALIGN == 0
        ends[dtype] = entry.offset + padded_size(entry.numel)
    assert table.vector_sizes == ends
    assert table.numel == sum(torch.Size(shape).numel() for shape, _ in of)


@given(st.lists(st.tuples(st.integers(0, 300), st.sampled_from(sorted(DTYPES_BY_NAME))), max_size=8))
def test_dtype_vectors_do_not_overlap(of: list[tuple[int, str]]) -> None:
    table = make_layout(*(torch.zeros(size, dtype=DTYPES_BY_NAME[dtype]) for size, dtype in of))
    offsets = table.vector_byte_offsets()
    place = 0
    for dtype, size in table.vector_sizes.items():
        assert offsets[dtype] >= place
        assert offsets[dtype] % 64 == 0
        place = offsets[dtype] + size * DTYPES_BY_NAME[dtype].itemsize
    assert offsets[""] >= place


LAYOUTS: dict[str, torch.Tensor] = {
    "contiguous": torch.arange(24.0).view(2, 3, 4),
    "channels_last": torch.arange(120.0).view(2, 3, 4, 5).to(memory_format=torch.channels_last),
    "transposed": torch.arange(12.0).view(3, 4).t(),
    "permuted": torch.arange(24.0).view(2, 3, 4).permute(1, 2, 0),
    "channels_last of one channel": torch.arange(40.0).view(2, 1, 4, 5).to(memory_format=torch.channels_last),
    "one row transposed": torch.arange(4.0).view(1, 4).t(),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_dense_strides_are_preserved(layout: str) -> None:
    """channels_last convolutions are faster, and an optimizer must step gradient and parameter in one order."""
    tensor = LAYOUTS[layout]
    table = make_layout(torch.zeros(5), tensor)
    vector = torch.zeros(table.vector_sizes["float32"])
    view = table.param_view(table.entries[1], vector)
    assert view.shape == tensor.shape
    # the stride of a dimension of one says nothing about memory
    long = [number for number, length in enumerate(tensor.shape) if length > 1]
    assert [view.stride(number) for number in long] == [tensor.stride(number) for number in long]
    view.copy_(tensor)
    assert torch.equal(view, tensor)
    # its values are exactly the parameter's range of the vector, each once
    assert sorted(vector[64 : 64 + tensor.numel()].tolist()) == sorted(tensor.flatten().tolist())


GAPPED: dict[str, torch.Tensor] = {
    "expanded": torch.arange(3.0).view(3, 1).expand(3, 4),
    "every other": torch.arange(24.0).view(4, 6)[:, ::2],
    "a column": torch.arange(24.0).view(4, 6)[:, 0],
    "a block": torch.arange(24.0).view(4, 6)[1:3, 2:5],
}


@pytest.mark.parametrize("layout", GAPPED)
def test_gapped_or_expanded_layout_becomes_contiguous(layout: str) -> None:
    tensor = GAPPED[layout]
    table = make_layout(tensor)
    view = table.param_view(table.entries[0], torch.zeros(table.vector_sizes["float32"]))
    assert view.is_contiguous()
    view.copy_(tensor)
    assert torch.equal(view, tensor)


@pytest.mark.parametrize("shape", [(), (0,), (3, 0, 2), (1,), (1, 1)])
def test_scalar_and_empty_parameters_are_supported(shape: tuple[int, ...]) -> None:
    table = make_layout(torch.zeros(2), torch.zeros(shape), torch.ones(3))
    vector = torch.zeros(table.vector_sizes["float32"])
    view = table.param_view(table.entries[1], vector)
    view.fill_(5.0)
    assert view.shape == shape
    assert vector.sum().item() == 5.0 * torch.Size(shape).numel()


def test_view_aliases_larger_buffer() -> None:
    table = make_layout(torch.zeros(2), torch.zeros(3, 2))
    memory = torch.zeros(1000)
    view = table.param_view(table.entries[1], memory[128 : 128 + table.vector_sizes["float32"]])
    view[2, 1] = 7.0
    assert memory[128 + 64 + 5].item() == 7.0


def test_sparse_tables_get_separate_vectors() -> None:
    """So that what copies all dense parameters leaves the tables alone."""
    dense, tables = torch.zeros(70), [torch.zeros(10, 3), torch.zeros(9, 8), torch.zeros(4, 5, dtype=torch.float64)]
    every = [tables[0], dense, tables[1], tables[2]]
    table = build_layout(((f"p{i}", 0, t) for i, t in enumerate(every)), {id(t) for t in tables})
    assert [(entry.vector_name, entry.offset) for entry in table.entries] == [
        ("float32 rows", 0),
        ("float32", 0),
        ("float32 rows", 64),
        ("float64 rows", 0),
    ]
    assert [(entry.sparse_row_length, entry.num_sparse_rows, entry.split_alignment) for entry in table.entries] == [
        (3, 10, 192),
        (0, 0, 64),
        (8, 9, 64),
        (5, 4, 320),
    ]
    assert table.vector_sizes == {"float32 rows": 192, "float32": 128, "float64 rows": 64}
    assert table.dense_vector_sizes == {"float32": 128}
    assert [vector_dtype(vector) for vector in table.vector_sizes] == [torch.float32, torch.float32, torch.float64]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(table), type=FlatLayout) == table


def test_sparse_mismatch_between_workers_is_reported() -> None:
    weight = torch.zeros(4, 2)
    first, other = build_layout([("w", 0, weight)], {id(weight)}), build_layout([("w", 0, weight)])
    assert "w [4, 2] float32 with sparse gradients on worker 1, w [4, 2] float32 on" in describe_mismatch(
        first, other, "worker 1", "worker 0"
    )


def test_param_groups_are_preserved() -> None:
    table = build_layout([("a", 0, torch.zeros(1)), ("b", 2, torch.zeros(1))])
    assert [entry.group_index for entry in table.entries] == [0, 2]


def test_layout_round_trips_through_msgpack() -> None:
    table = make_layout(torch.zeros(3, 2), torch.zeros((), dtype=torch.bfloat16), LAYOUTS["channels_last"])
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(table), type=FlatLayout) == table


# --- what is refused ---


def test_aliased_parameters_are_rejected_by_name() -> None:
    weight = torch.zeros(6)
    error = layout_error(torch.zeros(3), nn.Parameter(weight), nn.Parameter(weight))
    assert error.what == "parameters p1 and p2 are two Parameter objects with the same memory"
    assert "decoder.weight = encoder.weight" in error.fix


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(slice(0, 4), slice(2, 6), id="they overlap"),
        pytest.param(slice(0, 6), slice(3, 6), id="one is a part of the other"),
    ],
)
def test_overlapping_parameters_are_rejected(first: slice, second: slice) -> None:
    """Each would get a range of its own, and what was one weight would be trained as two."""
    weight = torch.zeros(6)
    assert "p0 and p1" in layout_error(nn.Parameter(weight[first]), nn.Parameter(weight[second])).what


def test_adjacent_parameters_in_one_storage_are_accepted() -> None:
    weight = torch.arange(6.0)
    assert len(make_layout(nn.Parameter(weight[:3]), nn.Parameter(weight[3:])).entries) == 2


def test_empty_parameters_are_not_treated_as_aliases() -> None:
    assert len(make_layout(torch.zeros(0), torch.zeros(0), torch.zeros(2, 0)).entries) == 3


def test_lazy_parameters_are_rejected_by_name() -> None:
    error = layout_error(torch.zeros(3), nn.LazyLinear(4).weight)
    assert error.what == "parameter p1 is lazy and has no shape yet"
    assert "forward pass" in error.fix


@pytest.mark.parametrize("sparse", [torch.Tensor.to_sparse, torch.Tensor.to_sparse_csr])
@pytest.mark.filterwarnings("ignore:Sparse")
def test_sparse_parameters_are_rejected(sparse: Callable[[torch.Tensor], torch.Tensor]) -> None:
    assert "it must be dense" in layout_error(sparse(torch.eye(3))).what


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.uint16, torch.complex32])
@pytest.mark.filterwarnings("ignore:ComplexHalf")
def test_unsupported_dtype_error_lists_supported_dtypes(dtype: torch.dtype) -> None:
    error = layout_error(torch.empty(2, dtype=dtype))
    assert error.what.startswith(f"parameter p0 has dtype {dtype}; it must be one of: float32, float64, bfloat16")


@pytest.mark.parametrize("name", DTYPES_BY_NAME)
def test_dtype_names_match_torch(name: str) -> None:
    assert getattr(torch, name) is DTYPES_BY_NAME[name]
    assert dtype_name(DTYPES_BY_NAME[name], "it") == name


# --- differences ---


def make_named_layout(*entries: tuple[str, int, torch.Tensor]) -> FlatLayout:
    return build_layout(entries)


@pytest.mark.parametrize(
    ("first", "other", "expected"),
    [
        ([("a", 0, (2,))], [("a", 0, (2,))], ""),
        (
            [("a", 0, (2,)), ("b", 0, (3, 2))],
            [("a", 0, (2,)), ("b", 0, (2, 3))],
            "b [3, 2] float32 on worker 1, b [2, 3] float32 on worker 0",
        ),
        (
            [("a", 0, (2,))],
            [("b", 0, (2,))],
            "a [2] float32 on worker 1, b [2] float32 on worker 0",
        ),
        (
            [("a", 0, (2,))],
            [("a", 1, (2,))],
            "a [2] float32 in parameter group 0 on worker 1, a [2] float32 in parameter group 1 on worker 0",
        ),
        ([("a", 0, (2,))], [("a", 0, (2,)), ("b", 0, (2,))], "1 parameters on worker 1, 2 on worker 0"),
    ],
)
def test_first_layout_difference_is_described(first: Any, other: Any, expected: str) -> None:
    tables = [
        make_named_layout(*((name, group, torch.zeros(shape)) for name, group, shape in entries))
        for entries in (first, other)
    ]
    assert describe_mismatch(*tables, "worker 1", "worker 0") == expected


def test_same_bits_is_false_for_prefix() -> None:
    whole = torch.zeros(1 << 22)
    assert not is_bitwise_equal(whole, whole[:1].clone())
    assert not is_bitwise_equal(whole[:1], whole)
    assert is_bitwise_equal(whole, whole.clone())


def test_parameter_names_are_unique_across_models() -> None:
    first, second = models = nn.Linear(2, 2, bias=False), nn.Linear(2, 2)
    both = unique_parameter_names([*first.parameters(), *second.parameters()], models)
    assert [*both.values()] == ["weight", "model1.weight", "model1.bias"]
    assert [*unique_parameter_names(second.parameters(), models).values()] == ["weight", "bias"]
