"""Steps without torch's own around them, against those with it: the same bits."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.core.params import compiled, kernels
from paceline.core.params.sparse_gradients import SparseGradient, add, gradient_of, unchecked


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("maximize", [False, True])
def test_rows_are_added_as_sgd_steps_them(dtype: torch.dtype, *, maximize: bool) -> None:
    """Duplicates too. torch may multiply and add in one rounding, so the last bit may differ."""
    generator = torch.Generator().manual_seed(0)
    table = torch.randn(50, 16, generator=generator, dtype=dtype)
    indices = torch.randint(50, (200,), generator=generator)
    given = SparseGradient(indices, torch.randn(200, 16, generator=generator, dtype=dtype), unique=False)
    oracle = copy.deepcopy(table)
    oracle.grad = gradient_of(given, oracle.shape)
    optimizer = optim.SGD([oracle], lr=0.1, maximize=maximize)
    rate = kernels.rate_of_rows(optimizer)
    assert rate is not None
    add(table, given, rate)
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
def test_steps_that_do_more_than_add_rows_are_left_to_torch(optimizer: Callable[[Any], optim.Optimizer]) -> None:
    assert kernels.rate_of_rows(optimizer([torch.zeros(4, 2)])) is None


BY_ROWS: dict[str, Callable[[Any], optim.Optimizer]] = {
    "sparse adam": lambda p: optim.SparseAdam(p, lr=0.02, betas=(0.8, 0.95), eps=1e-3),
    "sparse adam, maximize": lambda p: optim.SparseAdam(p, lr=0.02, maximize=True),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.1, lr_decay=0.01, initial_accumulator_value=0.1, eps=1e-3),
    "adagrad, maximize": lambda p: optim.Adagrad(p, lr=0.1, maximize=True),
}


@pytest.mark.skipif(compiled.native is None, reason="paceline was installed without a C compiler")
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("row", [1, 7, 16, 100])
@pytest.mark.parametrize("name", BY_ROWS)
def test_rows_are_stepped_as_torch_does(name: str, row: int, dtype: torch.dtype) -> None:
    """Among the gradients are one of no rows, and rows of zeros. What is compiled rounds square roots right, torch not
    always."""
    results = []
    for direct in (False, True):
        generator = torch.Generator().manual_seed(0)
        table = torch.randn(300, row, generator=generator, dtype=dtype)
        optimizer = BY_ROWS[name]([table])
        for step in range(5):
            indices = torch.randint(0, 300, (0 if step == 3 else 120,), generator=generator).unique()
            given = SparseGradient(indices, torch.randn(len(indices), row, generator=generator, dtype=dtype))
            given.values[:9] = 0.0
            if step == 4:
                optimizer.param_groups[0]["lr"] = 0.3
            if not direct:
                table.grad = gradient_of(given, table.shape)
                optimizer.step()
            else:
                assert kernels.step_rows(optimizer, given)
        results.append([torch.as_tensor(value) for value in (table, *optimizer.state[table].values())])
    for theirs, mine in zip(*results, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-6 if dtype == torch.float32 else 1e-14, atol=1e-7)


@pytest.mark.parametrize("name", BY_ROWS)
def test_rows_that_a_table_has_not_are_passed_over(name: str) -> None:
    if compiled.native is None:
        pytest.skip("paceline was installed without a C compiler")
    table = torch.zeros(4, 2)
    optimizer = BY_ROWS[name]([table])
    table.grad = gradient_of(SparseGradient(torch.tensor([1]), torch.ones(1, 2)), table.shape)
    with unchecked():
        optimizer.step()
    before = table.clone()
    assert kernels.step_rows(optimizer, SparseGradient(torch.tensor([-1, 4, 2**60]), torch.ones(3, 2)))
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
def test_rows_that_are_not_known_how_to_be_stepped_are_left_to_torch(
    optimizer: Callable[[Any], optim.Optimizer], unique: bool, dtype: torch.dtype
) -> None:
    table = torch.zeros(4, 2, dtype=dtype)
    given = SparseGradient(torch.tensor([1]), torch.ones(1, 2, dtype=dtype), unique)
    assert not kernels.step_rows(optimizer([table]), given)
    assert not table.any()


def test_steps_that_hooks_for_all_optimizers_watch_are_left_to_torch() -> None:
    handle = register_optimizer_step_post_hook(lambda *_: None)
    try:
        assert kernels.are_watched()
        assert kernels.rate_of_rows(optim.SGD([torch.zeros(4, 2)], lr=0.1)) is None
    finally:
        handle.remove()
    assert not kernels.are_watched()
