"""Steps without torch's own around them, against those with it: the same bits."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.core.params import compiled, sparse_kernels
from paceline.core.params.sparse_gradients import SparseGradient, add_to_table, no_invariant_checks, to_sparse_tensor


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("maximize", [False, True])
def test_row_addition_matches_sgd(dtype: torch.dtype, *, maximize: bool) -> None:
    """Duplicates too. torch may multiply and add in one rounding, so the last bit may differ."""
    generator = torch.Generator().manual_seed(0)
    table = torch.randn(50, 16, generator=generator, dtype=dtype)
    indices = torch.randint(50, (200,), generator=generator)
    given = SparseGradient(indices, torch.randn(200, 16, generator=generator, dtype=dtype), is_coalesced=False)
    oracle = copy.deepcopy(table)
    oracle.grad = to_sparse_tensor(given, oracle.shape)
    optimizer = optim.SGD([oracle], lr=0.1, maximize=maximize)
    rate = sparse_kernels.signed_lr_if_plain_sgd(optimizer)
    assert rate is not None
    add_to_table(table, given, rate)
    optimizer.step()
    torch.testing.assert_close(table, oracle)


@pytest.mark.parametrize(
    "optimizer",
    [
        lambda p: optim.SGD(p, lr=0.1, momentum=0.9),
        lambda p: optim.SGD(p, lr=0.1, weight_decay=0.1),
        lambda p: optim.Adagrad(p, lr=0.1),
    ],
)
def test_non_additive_steps_fall_back_to_torch(optimizer: Callable[[Any], optim.Optimizer]) -> None:
    assert sparse_kernels.signed_lr_if_plain_sgd(optimizer([torch.zeros(4, 2)])) is None


SPARSE_OPTIMIZERS: dict[str, Callable[[Any], optim.Optimizer]] = {
    "sparse adam": lambda p: optim.SparseAdam(p, lr=0.02, betas=(0.8, 0.95), eps=1e-3),
    "sparse adam, maximize": lambda p: optim.SparseAdam(p, lr=0.02, maximize=True),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.1, lr_decay=0.01, initial_accumulator_value=0.1, eps=1e-3),
    "adagrad, maximize": lambda p: optim.Adagrad(p, lr=0.1, maximize=True),
}


@pytest.mark.skipif(compiled.c_library is None, reason="paceline was installed without a C compiler")
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("row", [1, 7, 16, 100])
@pytest.mark.parametrize("name", SPARSE_OPTIMIZERS)
def test_row_step_matches_torch(name: str, row: int, dtype: torch.dtype) -> None:
    """Among the gradients are one of no rows, and rows of zeros. What is compiled rounds square roots right, torch not
    always."""
    results = []
    for direct in (False, True):
        generator = torch.Generator().manual_seed(0)
        table = torch.randn(300, row, generator=generator, dtype=dtype)
        optimizer = SPARSE_OPTIMIZERS[name]([table])
        for step in range(5):
            indices = torch.randint(0, 300, (0 if step == 3 else 120,), generator=generator).unique()
            given = SparseGradient(indices, torch.randn(len(indices), row, generator=generator, dtype=dtype))
            given.values[:9] = 0.0
            if step == 4:
                optimizer.param_groups[0]["lr"] = 0.3
            if not direct:
                table.grad = to_sparse_tensor(given, table.shape)
                optimizer.step()
            else:
                assert sparse_kernels.try_sparse_step(optimizer, given)
        results.append([torch.as_tensor(value) for value in (table, *optimizer.state[table].values())])
    for reference, actual in zip(*results, strict=True):
        torch.testing.assert_close(actual, reference, rtol=1e-6 if dtype == torch.float32 else 1e-14, atol=1e-7)


@pytest.mark.parametrize("name", SPARSE_OPTIMIZERS)
def test_out_of_range_rows_are_skipped(name: str) -> None:
    if compiled.c_library is None:
        pytest.skip("paceline was installed without a C compiler")
    table = torch.zeros(4, 2)
    optimizer = SPARSE_OPTIMIZERS[name]([table])
    table.grad = to_sparse_tensor(SparseGradient(torch.tensor([1]), torch.ones(1, 2)), table.shape)
    with no_invariant_checks():
        optimizer.step()
    before = table.clone()
    assert sparse_kernels.try_sparse_step(optimizer, SparseGradient(torch.tensor([-1, 4, 2**60]), torch.ones(3, 2)))
    assert torch.equal(table, before)


@pytest.mark.parametrize(
    ("optimizer", "unique", "dtype"),
    [
        (lambda p: optim.Adagrad(p), False, torch.float32),
        (lambda p: optim.Adagrad(p), True, torch.bfloat16),
        (lambda p: optim.SGD(p, lr=0.1), True, torch.float32),
        (lambda p: type("Own", (optim.Adagrad,), {})(p), True, torch.float32),
        (lambda p: optim.Adagrad(p, weight_decay=0.1), True, torch.float32),
    ],
    ids=["with duplicates", "of 16 bits", "another class", "a class of the user's", "weight decay"],
)
def test_unsupported_row_step_falls_back_to_torch(
    optimizer: Callable[[Any], optim.Optimizer], unique: bool, dtype: torch.dtype
) -> None:
    table = torch.zeros(4, 2, dtype=dtype)
    given = SparseGradient(torch.tensor([1]), torch.ones(1, 2, dtype=dtype), unique)
    assert not sparse_kernels.try_sparse_step(optimizer([table]), given)
    assert not table.any()


def test_global_step_hooks_force_fallback_to_torch() -> None:
    handle = register_optimizer_step_post_hook(lambda *_: None)
    try:
        assert sparse_kernels.has_global_step_hooks()
        assert sparse_kernels.signed_lr_if_plain_sgd(optim.SGD([torch.zeros(4, 2)], lr=0.1)) is None
    finally:
        handle.remove()
    assert not sparse_kernels.has_global_step_hooks()
