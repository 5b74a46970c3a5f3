"""Gradients that C writes have the bits of a copy, and their blocks of zeros are neither written nor read."""

from __future__ import annotations

import math

import pytest
import torch

from paceline.core.params import compiled, compiled_optimizer
from paceline.core.params.compiled import UnaveragedGradients
from paceline.core.params.flat_layout import build_layout, is_bitwise_equal
from paceline.core.params.gradient_writer import GradientWriter

pytestmark = pytest.mark.skipif(compiled.c_library is None, reason="the C code is not compiled")
SHAPES = ((40, 16), (3,), (7, 19))
TABLE = build_layout((f"p{place}", 0, torch.zeros(shape)) for place, shape in enumerate(SHAPES))


def _make_writer() -> tuple[GradientWriter, torch.Tensor, torch.Tensor]:
    vector = torch.zeros(TABLE.vector_sizes["float32"])
    is_zero = torch.zeros(len(vector) // 64, dtype=torch.uint8)
    return GradientWriter(TABLE, vector, is_zero), vector, is_zero


def _random_gradient(shape: tuple[int, ...], luck: torch.Generator) -> torch.Tensor | None:
    """Most values are zero, some of them negative."""
    kind = torch.rand(shape, generator=luck)
    values = torch.where(kind < 0.01, torch.randn(shape, generator=luck), torch.where(kind < 0.015, -0.0, 0.0))
    return None if torch.rand((), generator=luck) < 0.2 else values


def test_slot_matches_gradient_and_flags_zero_blocks() -> None:
    (writer, vector, is_zero), luck = _make_writer(), torch.Generator().manual_seed(0)
    for _ in range(50):
        gradients = [_random_gradient(shape, luck) for shape in SHAPES]
        assert writer.write(gradients) is True
        for entry, gradient in zip(TABLE.entries, gradients, strict=True):
            assert is_bitwise_equal(
                TABLE.param_view(entry, vector), torch.zeros(entry.shape) if gradient is None else gradient
            )
        assert is_zero.bool().tolist() == vector.view(torch.int32).view(-1, 64).eq(0).all(1).tolist()


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, 3.4e38])
@pytest.mark.parametrize("place", [0, -1])
def test_nonfinite_values_are_detected(value: float, place: int) -> None:
    gradients = [torch.ones(shape) for shape in SHAPES]
    gradients[place].view(-1)[place] = value
    assert _make_writer()[0].write(gradients) is math.isfinite(value)


@pytest.mark.parametrize("value", [math.nan, -math.inf, -3.4e38, -0.0])
def test_gradient_in_place_is_checked_at_every_position(value: float) -> None:
    writer, vector, is_zero = _make_writer()
    gradient = TABLE.param_view(TABLE.entries[0], vector)
    for position in range(gradient.numel()):
        gradient.zero_().view(-1)[position] = value
        assert writer.write([gradient, None, None]) is math.isfinite(value)
        assert is_zero.eq(0).nonzero().tolist() == [[position // 64]]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize(("start", "size"), [(0, 0), (0, 3), (0, 64), (8, 77), (1, 77)])
def test_non_temporal_copy_equals_copy(dtype: torch.dtype, start: int, size: int) -> None:
    values = torch.randn(2 * size, dtype=dtype)
    for source in values[size:], values[::2], values[:size].conj():
        vector = torch.zeros(100, dtype=dtype)
        compiled.copy_non_temporal(vector[start : start + size], source)
        assert vector.tolist() == [0] * start + source.tolist() + [0] * (100 - start - size)


def test_unsupported_gradient_falls_back_to_torch() -> None:
    writer, vector, _ = _make_writer()
    assert writer.write([torch.ones(40, 16), None, torch.ones(19, 7).T]) is None
    assert writer.write([torch.ones(40, 16).to_sparse(), None, None]) is None
    assert not vector.any()


def test_zero_blocks_are_neither_rewritten_nor_read() -> None:
    (writer, vector, is_zero), gradient = _make_writer(), torch.zeros(SHAPES[0])
    gradient[9] = 2.0
    writer.write([gradient, None, None])
    expected = 1 - vector
    vector.view(-1, 64)[is_zero.bool()] = math.nan
    writer.write([gradient, None, None])
    assert vector.isnan().sum() == len(vector) - 64
    parameter = torch.ones_like(vector)
    compiled_optimizer.CompiledOptimizerStep([{"params": [parameter], "lr": 1.0, "momentum": 0}], {})(
        UnaveragedGradients([[[vector]]], [[is_zero]])
    )
    assert torch.equal(parameter, expected)
