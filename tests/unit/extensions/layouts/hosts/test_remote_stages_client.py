"""Models whose layers are with stages on other hosts. Here the stages are threads, and the links are real."""

from __future__ import annotations

import copy
import io
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import torch
from torch import nn

from paceline.errors import ConfigError, WorkersLost
from paceline.network.remote_tensors import RemoteTensor
from tests.support.layouts.thread_stages import ThreadStages

SIZES = (8, 8, 6, 3, 1, 8)


class Scaled(nn.Module):
    """A layer with a mask, a number and a buffer of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(8, 8)
        self.register_buffer("shift", torch.randn(8))

    def forward(self, x: torch.Tensor, mask: torch.Tensor, *, scale: complex | float) -> torch.Tensor:
        return torch.tanh(self.linear(x) * mask * scale + self.shift)


class Model(nn.Module):
    def __init__(self, *, tied: bool = False) -> None:
        super().__init__()
        self.start = nn.Linear(8, 8)
        self.layers = nn.ModuleList(Scaled() for _ in range(5))
        self.end = nn.Linear(8, 8)
        if tied:
            self.end.weight = self.start.weight

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        mask, y = (x > 0).to(x.dtype), self.start(x)
        for layer in self.layers:
            y = layer(y, mask, scale=0.9)
        return {"out": self.end(y), "inner": y}


def build(**options: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = Model(**options).double()
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


@pytest.fixture
def batches() -> Iterator[torch.Tensor]:
    generator = torch.Generator().manual_seed(1)
    return iter([torch.randn(size, 8, generator=generator, dtype=torch.float64) for size in SIZES])


def step(
    model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor, stages: ThreadStages | None = None
) -> None:
    optimizer.zero_grad()
    loss = sum((output - x).square().mean() for output in model(x).values())
    loss.backward()
    if stages is None:
        optimizer.step()
    else:
        stages.step(optimizer)


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "tied"), [(2, False), (4, False), (2, True)])
def test_multi_host_model_trains_like_unsplit_model(stages: int, tied: bool, batches: Iterator[torch.Tensor]) -> None:
    plain, model = build(tied=tied), build(tied=tied)
    there = ThreadStages([build(tied=tied) for _ in range(stages - 1)])
    there.spread(model[0], 4)
    for x in batches:
        step(*plain, x)
        step(*model, x, there)
    with torch.no_grad():
        torch.testing.assert_close(model[0].eval()(x), plain[0].eval()(x), rtol=0, atol=1e-12)
    for (name, value), expected in zip(model[0].state_dict().items(), plain[0].state_dict().values(), strict=True):
        torch.testing.assert_close(value, expected, rtol=0, atol=1e-12, msg=name)
    for parameter, other in zip(model[0].parameters(), plain[0].parameters(), strict=True):
        torch.testing.assert_close(parameter.grad + 0, other.grad, rtol=0, atol=1e-12)
    for parameter, other in zip(model[0].parameters(), plain[0].parameters(), strict=True):
        if not isinstance(parameter, RemoteTensor):
            continue
        state, expected = parameter.home.state(), plain[1].state[other]
        assert state.keys() == expected.keys()
        torch.testing.assert_close(state["exp_avg"], expected["exp_avg"], rtol=0, atol=1e-12)
    there.close()


@pytest.mark.slow
def test_script_writes_reach_remote_stages(batches: Iterator[torch.Tensor]) -> None:
    plain, model = build(), build()
    there = ThreadStages([build()])
    there.spread(model[0], 1)
    other = Model().double().state_dict()
    for x in batches:
        step(*plain, x)
        step(*model, x, there)
        for each in (plain[0], model[0]):
            each.load_state_dict({name: (value + each.state_dict()[name]) / 2 for name, value in other.items()})
            with torch.no_grad():
                for parameter in each.parameters():
                    parameter.clamp_(-0.3, 0.3)
                    parameter.grad.mul_(0.5)
    with torch.no_grad():
        torch.testing.assert_close(model[0](x), plain[0](x), rtol=0, atol=1e-12)
    for parameter, expected in zip(model[0].parameters(), plain[0].parameters(), strict=True):
        torch.testing.assert_close(parameter.grad + 0, expected.grad, rtol=0, atol=1e-12)
    there.close()


@pytest.mark.slow
def test_remote_gradients_need_full_backward(batches: Iterator[torch.Tensor]) -> None:
    """With a penalty on all parameters, and with gradients that the script sets itself."""
    plain, model = build(), build()
    there = ThreadStages([build()])
    there.spread(model[0], 1)
    for number, x in enumerate(batches):
        for each in (plain[0], model[0]):
            output = each(x)["out"]
            penalty = sum(parameter.square().sum() for parameter in each.parameters())
            (output.square().sum() + penalty).backward()
            for parameter in each.parameters() if number == 2 else ():
                parameter.grad = 2 * parameter.detach()
    for parameter, expected in zip(model[0].parameters(), plain[0].parameters(), strict=True):
        assert parameter.grad is not None
        torch.testing.assert_close(parameter.grad + 0, expected.grad, rtol=0, atol=1e-11)
    with pytest.raises(ConfigError, match="cannot compute gradients of selected tensors only"):
        torch.autograd.grad(model[0](x)["out"].sum(), model[0].start.weight)
    there.close()


@pytest.mark.slow
def test_reassigning_remote_buffer_is_rejected(batches: Iterator[torch.Tensor]) -> None:
    (plain, _), (model, _) = build(), build()
    there = ThreadStages([build()])
    there.spread(model, 1)
    model(x := next(batches))
    for each in (plain, model):
        each.get_buffer("layers.4.shift").copy_(torch.ones(8))
    torch.testing.assert_close(model(x)["out"], plain(x)["out"])
    model.get_submodule("layers.4").shift = torch.zeros(8, dtype=torch.float64)
    with pytest.raises(ConfigError, match=r"assigned a new tensor to the buffer layers\.4\.shift"):
        model(x)
    there.close()


@pytest.mark.slow
def test_lost_stage_ends_worker_with_message(batches: Iterator[torch.Tensor]) -> None:
    model, optimizer = build()
    there = ThreadStages([build()])
    there.spread(model, 1)
    step(model, optimizer, next(batches), there)
    there.close()
    with pytest.raises(WorkersLost, match="a process that computes layers of this worker has ended"):
        model(next(batches))


@pytest.mark.slow
def test_run_may_start_with_evaluation(batches: Iterator[torch.Tensor]) -> None:
    plain, model = build(), build()
    there = ThreadStages([build()])
    there.spread(model[0], 4)
    x = next(batches)
    with torch.no_grad():
        torch.testing.assert_close(model[0].eval()(x), plain[0].eval()(x), rtol=0, atol=1e-12)
    assert not model[0].training
    for x in batches:
        step(plain[0].train(), plain[1], x)
        step(model[0].train(), model[1], x, there)
    torch.testing.assert_close(model[0].state_dict(), plain[0].state_dict(), rtol=0, atol=1e-12)
    there.close()


def _add_to_data(weight: nn.Parameter) -> None:
    weight.data += 0.1


def _swap_and_restore(weight: nn.Parameter) -> None:
    old, weight.data = weight.data, torch.ones_like(weight)
    weight.data = old + 0.1 * weight.data


WRITES = [
    _add_to_data,
    _swap_and_restore,
    lambda weight: weight.data.clamp_(-0.2, 0.2),
    lambda weight: weight.data.__setitem__((0, slice(3)), 0.5),
    lambda weight: weight.detach().T[2].mul_(2).add_(0.1),
    lambda weight: [row.neg_() for row in weight.data.view(2, -1)],
    lambda weight: torch.add(weight.data, 0.1, out=weight.data),
    lambda weight: torch._foreach_mul_([weight.data], 0.9),
    lambda weight: setattr(weight, "data", weight.data.T),
    lambda weight: nn.init.eye_(weight),
    torch.no_grad()(lambda weight: weight[1].fill_(0.3)),
    torch.inference_mode()(lambda weight: weight.data[:, 1].fill_(0.4)),
]


@pytest.mark.slow
@pytest.mark.parametrize("is_trained", [True, False])
def test_writes_through_data_and_views_arrive(is_trained: bool, batches: Iterator[torch.Tensor]) -> None:
    plain, model, other = build(), build(), build()
    expected, weight, held = (
        each[0].layers[4].linear.weight.requires_grad_(is_trained) for each in (plain, model, other)
    )
    x = next(batches)
    with closing(ThreadStages([other])) as there:
        there.spread(model[0], 1)
        for number, write in enumerate(WRITES):
            step(*plain, x)
            step(*model, x, there)
            write(expected)
            write(weight)
            torch.testing.assert_close(held, expected, msg=f"write {number}")
        with pytest.raises(ValueError, match="read-only"):
            weight.detach().numpy()[0] = 1


@pytest.mark.slow
def test_kept_views_follow_parameter_but_not_next_gradient(batches: Iterator[torch.Tensor]) -> None:
    def train(model: Model, optimizer: torch.optim.Optimizer, stages: ThreadStages | None) -> list:
        step(model, optimizer, x, stages)
        weight = model.layers[4].linear.weight
        weight.grad.data.clamp_(max=0)
        state, gradient = model.state_dict(), weight.grad.detach()
        before = copy.deepcopy(state)
        step(model, optimizer, x, stages)
        state["layers.4.linear.weight"][0] = 1
        step(model, optimizer, x, stages)
        torch.save([state, gradient, before], file := io.BytesIO())  # noqa: TID251  as scripts do
        file.seek(0)
        with torch.no_grad():
            return [*torch.load(file, weights_only=True), model.float()(x.float())]  # noqa: TID251

    x, model = next(batches), build()
    with closing(ThreadStages([build()])) as there:
        there.spread(model[0], 1)
        torch.testing.assert_close(train(*model, there), train(*build(), None))


@pytest.mark.slow
def test_start_sends_only_tensors_that_differ(batches: Iterator[torch.Tensor]) -> None:
    (plain, _), (model, _), other = build(), build(), build()
    other[0].layers[3].linear.weight.data[0, 0] += 1
    with closing(ThreadStages([other])) as there:
        there.spread(model, 1)
        torch.testing.assert_close(model(x := next(batches)), plain(x))
    assert there.moved == ["layers.3.linear.weight"]
