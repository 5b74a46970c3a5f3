"""Models whose layers are with stages on other hosts. Here the stages are threads, and the links are real."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import torch
from torch import nn

from paceline.errors import ConfigError, WorkersLost
from paceline.extensions.layouts.hosts.remote_stage import serve_remote_stage
from paceline.extensions.layouts.hosts.remote_stages_client import RemoteStagesClient
from paceline.extensions.layouts.hosts.stage_ring import StageListener, connect_to_stages
from paceline.extensions.layouts.pipelined_model import install_model_pipeline
from paceline.network.remote_tensor_channel import ChannelConnector
from paceline.network.remote_tensors import RemoteTensor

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


class ThreadStages:
    """Starts the stages of a worker as threads."""

    def __init__(self, models: Sequence[tuple[nn.Module, torch.optim.Optimizer]]) -> None:
        endpoints = [
            StageListener(ChannelConnector(0, "job", None), number, "127.0.0.1") for number in range(1, len(models) + 1)
        ]
        self.addresses = [endpoint.address for endpoint in endpoints]
        self.threads = [
            threading.Thread(
                target=lambda n, d, m, o: serve_remote_stage(n, m, [o], d.connect_channels(self.addresses)),
                args=(n, endpoint, *of),
            )
            for n, (endpoint, of) in enumerate(zip(endpoints, models, strict=True), 1)
        ]
        for thread in self.threads:
            thread.start()

    def agree_on_layers(self, decide: Callable[[], Any]) -> Any:
        return decide()

    def start_stages(self, model: nn.Module, layers: Any, bounds: Any) -> RemoteStagesClient:
        self.remote = RemoteStagesClient(
            model, layers, bounds, connect_to_stages(ChannelConnector(0, "job", None), self.addresses)
        )
        return self.remote

    def close(self) -> None:
        self.remote.close()
        for thread in self.threads:
            thread.join(10)
            assert not thread.is_alive()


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
    """One step of a plain loop. ``paceline.run`` does what is done here for the stages."""
    optimizer.zero_grad()
    loss = sum((output - x).square().mean() for output in model(x).values())
    loss.backward()
    if stages is not None:
        away = set(map(id, stages.remote.parameters))
        stages.remote.step_stage_optimizers(0, optimizer, {0: 1.0})
        optimizer.param_groups[0]["params"] = [p for p in model.parameters() if id(p) not in away]
    optimizer.step()
    optimizer.param_groups[0]["params"] = list(model.parameters())


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "tied"), [(2, False), (4, False), (2, True)])
def test_multi_host_model_trains_like_unsplit_model(stages: int, tied: bool, batches: Iterator[torch.Tensor]) -> None:
    plain, model = build(tied=tied), build(tied=tied)
    there = ThreadStages([build(tied=tied) for _ in range(stages - 1)])
    install_model_pipeline(model[0], stages, 4, lambda _: None, remote_starter=there)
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
    install_model_pipeline(model[0], 2, 1, lambda _: None, remote_starter=there)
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


def test_remote_gradients_need_full_backward(batches: Iterator[torch.Tensor]) -> None:
    """With a penalty on all parameters, and with gradients that the script sets itself."""
    plain, model = build(), build()
    there = ThreadStages([build()])
    install_model_pipeline(model[0], 2, 1, lambda _: None, remote_starter=there)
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


def test_reassigning_remote_buffer_is_rejected(batches: Iterator[torch.Tensor]) -> None:
    (plain, _), (model, _) = build(), build()
    there = ThreadStages([build()])
    install_model_pipeline(model, 2, 1, lambda _: None, remote_starter=there)
    model(x := next(batches))
    for each in (plain, model):
        each.get_buffer("layers.4.shift").copy_(torch.ones(8))
    torch.testing.assert_close(model(x)["out"], plain(x)["out"])
    model.get_submodule("layers.4").shift = torch.zeros(8, dtype=torch.float64)
    with pytest.raises(ConfigError, match=r"assigned a new tensor to the buffer layers\.4\.shift"):
        model(x)
    there.close()


def test_lost_stage_ends_worker_with_message(batches: Iterator[torch.Tensor]) -> None:
    model, optimizer = build()
    there = ThreadStages([build()])
    install_model_pipeline(model, 2, 1, lambda _: None, remote_starter=there)
    step(model, optimizer, next(batches), there)
    there.close()
    with pytest.raises(WorkersLost, match="a process that computes layers of this worker has ended"):
        model(next(batches))


def test_run_may_start_with_evaluation(batches: Iterator[torch.Tensor]) -> None:
    plain, model = build(), build()
    there = ThreadStages([build()])
    install_model_pipeline(model[0], 2, 4, lambda _: None, remote_starter=there)
    x = next(batches)
    with torch.no_grad():
        torch.testing.assert_close(model[0].eval()(x), plain[0].eval()(x), rtol=0, atol=1e-12)
    assert not model[0].training
    for x in batches:
        step(plain[0].train(), plain[1], x)
        step(model[0].train(), model[1], x, there)
    torch.testing.assert_close(model[0].state_dict(), plain[0].state_dict(), rtol=0, atol=1e-12)
    there.close()
