"""A wrapped optimizer or scheduler that is pickled or copied as a whole continues as that of one process does."""

from __future__ import annotations

import copy
import io
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

from paceline.paces import parse_pace
from tests.support.jobs.driver import run_job

X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class SelfTuningOptimizer(optim.Optimizer):
    """Looks at all gradients at once, and changes its own hyper-parameters."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr, "norms": 1.0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        (group,) = self.param_groups
        group["norms"] += sum(p.grad.norm().item() for p in group["params"])
        for p in group["params"]:
            total = self.state[p].setdefault("total", torch.zeros_like(p))
            p.sub_(total.add_(p.grad), alpha=group["lr"] / group["norms"])


class WrapperOptimizer(optim.Optimizer):
    """Shares the groups and the state of an inner optimizer, as Lookahead does."""

    def __init__(self, params: Any, lr: float) -> None:
        self.inner = optim.Adam(params, lr)
        super().__init__(self.inner.param_groups, self.inner.defaults)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"inner": self.inner}

    def step(self, closure: Any = None) -> None:
        self.inner.step()


def save_and_load(objects: Any) -> Any:
    file = io.BytesIO()
    torch.save(objects, file)  # noqa: TID251  as scripts do
    assert b"paceline" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)  # noqa: TID251


def train(model: Any, optimizer: Any, scheduler: Any, batches: Any) -> list[float]:
    for x in batches:
        optimizer.zero_grad()
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "duplicate", "options"),
    [
        (optim.Adam, save_and_load, {}),
        (optim.Adam, copy.deepcopy, {}),
        (optim.Adam, save_and_load, {"servers": 1}),
        (optim.Adam, save_and_load, {"elsewhere": True}),
        (optim.Adam, save_and_load, {"workers": 1, "pace": parse_pace("local:1")}),
        (SelfTuningOptimizer, save_and_load, {}),
        (WrapperOptimizer, save_and_load, {}),
    ],
)
def test_copy_continues_as_in_single_process(kind: Any, duplicate: Any, options: dict[str, Any]) -> None:
    initial = nn.Linear(3, 2).double()

    def body(run: Any) -> list[float]:
        model = copy.deepcopy(initial)
        optimizer = kind(model.parameters(), lr=0.1)
        objects = model, optimizer, ExponentialLR(optimizer, 0.9)
        loader = DataLoader(X, batch_size=8 // (run.num_workers if run else 1))
        if run:
            *_, loader = run.wrap(*objects, loader)
        train(*objects, loader)
        optimizer.state_dict()  # leaves a state in the optimizer that the next epoch outdates
        train(*objects, loader)
        return train(*duplicate(objects), X.split(8)) + train(*objects, loader)

    expected = body(None)
    for values in run_job(body, **options):
        assert values[:8] == pytest.approx(expected[:8], abs=1e-10)
        assert "pace" in options or values == pytest.approx(expected, abs=1e-10)
