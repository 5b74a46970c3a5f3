"""What layers read, and which of them the model uses, may change with each batch: a spread model trains as in one
process."""

from __future__ import annotations

import os
import random
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import prune

from paceline.errors import ConfigError
from tests.support.layouts.models import _one_thread, compare_with_one_process, pipelined, square_loss, steps
from tests.support.layouts.wide_batches import WIDTH, batches

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
__all__ = ["_one_thread"]
SCALE = 1.0


class Scaled(nn.Linear):
    """Multiplies by a value that it reads from where the script keeps it."""

    def __init__(self, config: Any) -> None:
        super().__init__(WIDTH, WIDTH)
        self.config, self.scale = config, torch.ones(())

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) * self.scale * self.config.scale * SCALE * float(os.environ.get("SCALE", "1"))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("where", ["attribute", "config", "variable", "environment"])
def test_layers_see_values_changed_by_script(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even if it cannot be watched, as the environment."""

    def loop(model: Any) -> list[float]:
        seen = []
        for number, x in enumerate(batches(8, WIDTH, count=6)):
            scale = 1.0 + number // 3  # the same for three batches
            if where == "attribute":
                for layer in model:
                    layer.scale = torch.tensor(scale)
            elif where == "config":
                model[0].config.scale = scale
            elif where == "variable":
                monkeypatch.setitem(globals(), "SCALE", scale)
            else:
                monkeypatch.setenv("SCALE", str(1.0 + number))
            seen += steps([x], square_loss)(model)
        return seen

    config = SimpleNamespace(scale=1.0)
    difference, notices = compare_with_one_process(nn.Sequential(*(Scaled(config) for _ in range(4))), loop)
    assert difference < 1e-10
    assert [line.partition(" ")[0] for line in notices] == ["layout"]


def test_unwatched_change_after_second_batch_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def loop(model: Any) -> list[float]:
        seen = []
        for number, x in enumerate(batches(8, WIDTH, count=4)):
            monkeypatch.setenv("SCALE", str(1.0 + number // 2))
            seen += steps([x], square_loss)(model)
        return seen

    with pytest.raises(ConfigError, match="in batch 4 or before"):
        compare_with_one_process(nn.Sequential(*(Scaled(SimpleNamespace(scale=1.0)) for _ in range(4))), loop)


class Masked(nn.Linear):
    """Reads one buffer, and writes to another."""

    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH)
        self.register_buffer("mask", torch.ones(WIDTH, WIDTH))
        self.register_buffer("total", torch.zeros(WIDTH))
        self.register_buffer("shift", None)

    def forward(self, x: Tensor) -> Tensor:
        self.total += x.detach().sum(0)
        x = x + nn.functional.linear(x, self.weight * self.mask, self.bias).tanh()
        return x if self.shift is None else x + self.shift


def magnitude_mask(layer: Any) -> Tensor:
    return (layer.weight.detach().abs() > 0.1).double()


EDITS = {
    "a new mask": lambda layer: setattr(layer, "mask", magnitude_mask(layer)),
    "an equal mask": lambda layer: setattr(layer, "mask", layer.mask.clone()),
    "new data": lambda layer: setattr(layer.mask, "data", magnitude_mask(layer)),
    "data of another shape": lambda layer: setattr(layer.total, "data", torch.zeros(2, WIDTH).double()),
    "registered again": lambda layer: layer.register_buffer("mask", magnitude_mask(layer).float()),
    "a buffer that was None": lambda layer: setattr(layer, "shift", torch.ones(WIDTH).double()),
    "a buffer that layers write": lambda layer: setattr(layer, "total", torch.zeros_like(layer.total)),
    "a new parameter": lambda layer: setattr(
        layer, "weight", nn.Parameter(layer.weight.detach() * magnitude_mask(layer))
    ),
    "pruned": lambda layer: prune.l1_unstructured(layer, "weight", 0.5),
    "pruned for good": lambda layer: prune.remove(prune.l1_unstructured(layer, "weight", 0.5), "weight"),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("edit", EDITS)
def test_layers_use_tensors_assigned_by_script(edit: str) -> None:
    def loop(model: Any) -> list[float]:
        seen = []
        for number, x in enumerate(batches(8, WIDTH, count=7), 1):  # batches 5 to 7 would keep the stages of batch 4
            for layer in model:
                if number == 5:
                    EDITS[edit](layer)
                elif number == 7:
                    layer.mask[0] = 0
            seen += steps([x], square_loss)(model)
        return seen

    difference, notices = compare_with_one_process(nn.Sequential(*(Masked() for _ in range(4))), loop)
    assert difference < 1e-10
    assert len(notices) == 1 + (edit in ("a new parameter", "pruned", "pruned for good"))  # the worker computes alone


@pytest.mark.slow
def test_buffer_requiring_grad_gets_gradient() -> None:
    def loop(model: Any) -> list[float]:
        scores, seen = torch.zeros(WIDTH, WIDTH, dtype=torch.float64, requires_grad=True), []
        for number, x in enumerate(batches(8, WIDTH, count=3)):
            if number:
                model[-1].mask = scores.sigmoid()
            seen += steps([x], square_loss)(model)
        return [*seen, scores.grad.norm().item()]

    assert compare_with_one_process(nn.Sequential(*(Masked() for _ in range(4))), loop)[0] < 1e-10


@pytest.mark.slow
def test_two_forwards_before_backward_may_read_different_values() -> None:
    def loop(model: Any) -> list[float]:
        optimizer, seen = torch.optim.SGD(model.parameters(), 0.1), []
        for x in batches(8, WIDTH):
            optimizer.zero_grad()
            outputs = []
            for scale in (1.0, 2.0):
                model[0].config.scale = scale
                outputs.append(model(x))
            loss = (outputs[0] * outputs[1]).mean()
            loss.backward()
            optimizer.step()
            seen.append(loss.item())
        return seen

    config = SimpleNamespace(scale=1.0)
    assert compare_with_one_process(nn.Sequential(*(Scaled(config) for _ in range(4))), loop)[0] < 1e-10


class Square(torch.autograd.Function):
    """Torch gives such functions their arguments as they are."""

    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        context.save_for_backward(x)
        return x * x

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return 2 * context.saved_tensors[0] * gradient


class Deep(nn.Module):
    """Uses other layers with each batch, counts its calls, and normalizes by what all batches had."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))
        self.stem = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(6))
        self.number = -1

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        self.number += 1
        x = self.stem(x).tanh()
        kept = x
        for place, layer in enumerate(self.layers):
            if self.number == 1 and place in (2, 5):
                continue  # leaves out a layer, and the last one
            x = layer(x)
            if self.number == 2 and place == 2:
                x = x + 1  # reads an output between two layers
            if place == 1:
                kept = x
        return Square.apply(x + kept if self.number == 3 else x)  # uses an output a second time


@pytest.mark.slow
def test_batch_with_different_control_flow_is_computed_once() -> None:
    model = Deep()
    difference, notices = compare_with_one_process(model, steps(batches(8, WIDTH, count=5), square_loss))
    assert difference < 1e-10
    assert model.calls == 5
    assert len(notices) == 1


@pytest.mark.slow
def test_layers_that_start_mixing_samples_get_unsplit_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paceline.extensions.layouts.pipelined_model._RECHECK_BATCH_INDICES", {4})

    class Centered(nn.Linear):
        mixes = False

        def forward(self, x: Tensor) -> Tensor:
            x = super().forward(x)
            return x - x.mean(0) if self.mixes else x

    def loop(model: Any) -> list[float]:
        seen = []
        for number, x in enumerate(batches(8, WIDTH, count=5), 1):
            model[2].mixes = number >= 4
            seen += steps([x], square_loss)(model)
        return seen

    difference, notices = compare_with_one_process(nn.Sequential(*(Centered(WIDTH, WIDTH) for _ in range(4))), loop)
    assert difference < 1e-10
    assert [line.rpartition(" · ")[2] for line in notices] == ["3 micro-batches", "the batch in one piece"]


@pytest.mark.slow
def test_randomly_dropped_layers_are_detected() -> None:
    class Dropping(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))

        def forward(self, x: Tensor) -> Tensor:
            noise = torch.randn_like(x)  # the script's random numbers are those of one process, too
            for layer in self.layers:
                x = layer(x) if random.random() > 0.3 else x
            return x + noise

    def loop(model: nn.Module) -> list[float]:
        random.seed(1)
        torch.manual_seed(1)
        return steps(batches(8, WIDTH, count=5), square_loss)(model)

    difference, (notice,) = compare_with_one_process(Dropping(), loop)
    assert difference < 1e-10
    assert "stage 1: layers." in notice


@pytest.mark.slow
def test_compiled_layers_stay_in_worker() -> None:
    layers = [nn.Linear(WIDTH, WIDTH) for _ in range(3)]
    for layer in layers[1:]:
        layer.compile(backend="eager")
    model = nn.Sequential(*layers)
    with pipelined(model, 2), pytest.raises(ConfigError) as caught:
        model(torch.randn(8, WIDTH))
    assert caught.value.why.startswith("compiled layers cannot be spread")
