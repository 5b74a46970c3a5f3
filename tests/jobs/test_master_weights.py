"""A 16-bit model follows its float32 master weights, also where these change outside the script's own steps."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from paceline.paces import Local
from tests.support.jobs.driver import run_job
from tests.support.jobs.step_scripts import capture_notices

_SAMPLES = torch.linspace(0, 1, 20).view(-1, 4).bfloat16()  # the second of two workers has no batch in the last step


class Model(nn.Module):
    """Has two parameters that are equal at first."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = (nn.Parameter(torch.ones(4, dtype=torch.bfloat16)) for _ in range(2))

    def forward(self, sample: torch.Tensor) -> torch.Tensor:
        return (sample * self.first + self.second).float().square().mean()


def train(run: Any, *, is_flat: bool = False, has_loader: bool = True) -> list[tuple[list[float], list[float]]]:
    """Returns the model's values and the rounded master weights after each epoch. One process also computes each
    sample's gradient separately, so that it rounds as the workers do."""
    model = Model()
    masters = [torch.ones(size, requires_grad=True) for size in ([8] if is_flat else [4, 4])]
    optimizer = optim.SGD(masters, lr=0.25)
    loader: Any = DataLoader(_SAMPLES, 1 if run else 2)
    if run:
        run.wrap(model, optimizer)
        loader = run.wrap(loader) if has_loader else _SAMPLES[run.rank : run.rank + 3, None]
    results = []
    for _ in range(2):
        for batch in loader:
            gradients = [torch.cat(torch.autograd.grad(model(sample), [*model.parameters()])) for sample in batch]
            for master, gradient in zip(
                masters, torch.stack(gradients).float().mean(0).chunk(len(masters)), strict=True
            ):
                master.grad = gradient.clone()
            optimizer.step()
            with torch.no_grad():
                for parameter, values in zip(model.parameters(), torch.cat(masters).chunk(2), strict=True):
                    parameter.copy_(values)
        if not has_loader:
            run.barrier()
        results.append((torch.cat([*model.parameters()]).tolist(), torch.cat(masters).bfloat16().tolist()))
    return results


@pytest.mark.parametrize("options", [{}, {"elsewhere": True, "hosts": ("", "b")}, {"servers": 1}], ids=str)
def test_master_weights_match_single_process_with_uneven_shards(options: dict[str, Any]) -> None:
    with capture_notices() as notices:
        assert run_job(train, **options) == [train(None)] * 2
    assert not [notice for notice in notices if "16-bit" in notice]


@pytest.mark.parametrize("has_loader", [True, False])
def test_master_weights_reach_model_after_local_steps(has_loader: bool) -> None:
    first, second = run_job(lambda run: train(run, has_loader=has_loader), pace=Local(4))
    assert first == second
    assert all(values == masters for values, masters in first)


def test_master_weights_in_one_flat_tensor_match_single_process() -> None:
    assert run_job(lambda run: train(run, is_flat=True)) == [train(None, is_flat=True)] * 2
