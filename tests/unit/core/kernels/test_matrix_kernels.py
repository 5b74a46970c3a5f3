"""Each kernel computes the product for any layout of its operands, and is measured only once."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest
import torch

from paceline.core.kernels.kernel_speeds import KernelSpeeds, find_speeds, is_accurate, speeds_path
from paceline.core.kernels.matrix_kernels import bf16_product, onednn_product, standard_product

pytestmark = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="this torch has no oneDNN")


def layouts(rows: int, columns: int) -> list[torch.Tensor]:
    """Dense, transposed, with gaps, at an offset, and expanded."""
    table = torch.randn(2 * columns + 2 * rows, 2 * columns + 2 * rows, generator=torch.Generator().manual_seed(0))
    dense = table[:rows, :columns].contiguous()
    at_offset = table.flatten()[3 : 3 + rows * columns].view(rows, columns)
    gaps = table[1 : 2 * rows : 2, 1 : 1 + columns]
    return [dense, dense.t().contiguous().t(), gaps, at_offset, dense[:1].expand(rows, columns)]


@pytest.mark.parametrize(("kernel", "tolerance"), [(onednn_product, 1e-6), (bf16_product, 1e-2)])
def test_kernel_matches_float64(kernel, tolerance: float) -> None:
    biases = [None, torch.arange(7.0), torch.arange(14.0)[::2], torch.ones(1).expand(7)]
    for left, right, bias in product(layouts(5, 19), layouts(19, 7), biases):
        exact = left.double() @ right.double() + (0 if bias is None else bias)
        result = kernel(left, right, bias)
        assert (result.dtype, result.is_contiguous()) == (torch.float32, True)
        assert (result - exact).norm() <= tolerance * exact.norm()


def test_imprecise_or_failing_kernel_is_rejected() -> None:
    operands = layouts(8, 8)[0], layouts(8, 8)[0], None
    kernels = standard_product, bf16_product, lambda *_: torch.ops.mkldnn.removed_operator()
    assert [is_accurate(kernel, *operands, 1e-5) for kernel in kernels] == [True, False, False]


@pytest.mark.parametrize(
    ("speeds", "expected"),
    [
        ((1.14, 1.14), (False, False)),
        ((1.15, 1.3), (True, False)),
        ((1.1, 1.2), (False, True)),
        ((0, 0), (False, False)),
    ],
)
def test_kernel_needs_gain_of_15_percent(speeds, expected) -> None:
    assert (KernelSpeeds(*speeds).is_onednn_faster, KernelSpeeds(*speeds).is_bf16_faster) == expected


@pytest.mark.slow
def test_speeds_are_remembered_and_damaged_ones_are_measured_again(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    state = torch.get_rng_state()
    speeds = find_speeds()
    assert (speeds.onednn > 0, find_speeds(), torch.equal(state, torch.get_rng_state())) == (True, speeds, True)
    Path(speeds_path()).write_text("x" * 100)
    assert find_speeds() == find_speeds() != KernelSpeeds()


def test_machine_that_cannot_remember_keeps_standard_kernel(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "paceline").mkdir()
    (tmp_path / "paceline/.kernels").touch()
    assert find_speeds() == KernelSpeeds()
