"""Whatever a layer does, a spread model trains as in one process, or is refused with the reason."""

from __future__ import annotations

import gc
import random
import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from paceline.core.process.run_in_fork import ForkFailedError, call_in_fork
from paceline.errors import ConfigError
from tests.support.layouts.models import _one_thread, compare_with_one_process, pipelined, square_loss, steps
from tests.support.layouts.wide_batches import WIDTH, batches

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
__all__ = ["_one_thread"]


def pad_with_layers(*layers: nn.Module) -> nn.Sequential:
    """Puts plain layers around these: two before, six behind."""
    torch.manual_seed(0)
    plain = [layer for _ in range(4) for layer in (nn.Linear(WIDTH, WIDTH), nn.Tanh())]
    return nn.Sequential(*plain[:2], *layers, *plain[2:])


class TopOfBatch(nn.Module):
    """Keeps the largest values of all samples together, as a BatchTopK autoencoder does."""

    def forward(self, x: Tensor) -> Tensor:
        return x * (x >= x.flatten().topk(4 * len(x)).values[-1])


class BySize(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x + x / len(x)


class SharedNoise(nn.Linear):
    """Adds the same random numbers to all samples."""

    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + 0 * torch.randn(WIDTH, dtype=x.dtype)


class OverTime(nn.Module):
    """Takes (time, sample), and runs backwards in time."""

    def __init__(self) -> None:
        super().__init__()
        self.cells = nn.GRU(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.cells(x.flip(0))[0].flip(0)
        return output


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("layer", "shape"), [(TopOfBatch, (8,)), (BySize, (8,)), (SharedNoise, (8,)), (OverTime, (8, 5))]
)
def test_batch_dependent_layers_get_unsplit_batch(layer: Callable[[], nn.Module], shape: tuple[int, ...]) -> None:
    difference, (notice,) = compare_with_one_process(
        pad_with_layers(layer()), steps(batches(*shape, WIDTH), square_loss)
    )
    assert difference < 1e-10
    assert notice.endswith("the batch in one piece")


LOSSES: list[Tensor] = []


class AuxLossLayer(nn.Linear):
    """Leaves a part of the loss in a variable of its file."""

    def forward(self, x: Tensor) -> Tensor:
        LOSSES.append(x.square().mean())
        return super().forward(x)


@pytest.mark.slow
def test_layers_with_side_effects_stay_in_worker() -> None:
    def loss(output: Tensor, x: Tensor) -> Tensor:
        total = output.square().mean() + torch.stack(LOSSES).sum()
        LOSSES.clear()
        return total

    difference, (notice,) = compare_with_one_process(
        pad_with_layers(AuxLossLayer(WIDTH, WIDTH)), steps(batches(8, WIDTH), loss)
    )
    assert difference < 1e-10
    assert "worker: 3 to 5 " in notice


@pytest.mark.slow
def test_layer_using_python_random_is_rejected() -> None:
    class Dropped(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return x if random.random() < 0.5 else super().forward(x)

    gc.collect()  # a small model beside a larger one is computed by the worker alone
    model = nn.Sequential(*(Dropped(WIDTH, WIDTH) for _ in range(4)))
    with pipelined(model, 2), pytest.raises(ConfigError) as caught:
        model(torch.randn(8, WIDTH))
    assert caught.value.why == "with --layout this would differ: the random numbers of Python"


class Bert(nn.Module):
    """Its last part gets the first one's output, too."""

    class Last(nn.Linear):
        def forward(self, x: Tensor, before: Tensor) -> Tensor:
            return super().forward(x) + before

    def __init__(self) -> None:
        super().__init__()
        self.attention, self.inner, self.last = (
            nn.Linear(WIDTH, WIDTH),
            nn.Linear(WIDTH, WIDTH),
            self.Last(WIDTH, WIDTH),
        )

    def forward(self, x: Tensor) -> Tensor:
        attended = self.attention(x)
        output: Tensor = self.last(self.inner(attended), attended)
        return output


@pytest.mark.slow
def test_bert_layers_are_pipelined_as_units() -> None:
    difference, (notice,) = compare_with_one_process(
        nn.Sequential(*(Bert() for _ in range(4))), steps(batches(8, WIDTH), square_loss)
    )
    assert difference < 1e-10
    assert "stage 1: 2 to 3 (50% of the work) · 3 micro-batches" in notice


class Decoder(nn.Module):
    """Its layers get an encoder's output for each sample, and a table for all."""

    class Layer(nn.Linear):
        def forward(self, x: Tensor, encoded: Tensor, table: Tensor) -> Tensor:
            return x + torch.tanh(super().forward(x) * encoded) + table.sum(0)

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.table = nn.Linear(WIDTH, WIDTH), nn.Parameter(torch.randn(3, WIDTH))
        self.layers = nn.ModuleList(self.Layer(WIDTH, WIDTH) for _ in range(4))

    def forward(self, x: Tensor) -> Tensor:
        encoded, table = self.encoder(x), self.table * 2
        for layer in self.layers:
            x = layer(x, encoded, table)
        return x


@pytest.mark.slow
def test_extra_input_tensors_get_gradients() -> None:
    difference, (notice,) = compare_with_one_process(Decoder(), steps(batches(8, WIDTH), square_loss), 3)
    assert difference < 1e-10
    assert "stage 2: layers." in notice


@pytest.mark.slow
def test_autograd_grad_returns_requested_gradients() -> None:
    """Of the input alone, as adversarial training does, of single parameters, with other weights, and with a hook."""

    def loop(model: Any) -> list[float]:
        seen = []
        first, last = model[0].weight, model[-2].weight
        for x in batches(8, WIDTH):
            x.requires_grad_()
            (gradient,) = torch.autograd.grad(model(x).square().sum(), x)
            assert first.grad is last.grad is None
            (weight_gradient,) = torch.autograd.grad(model(x).square().sum(), last)
            model(x).square().sum().backward(inputs=[first])
            assert last.grad is None
            others = {name: (2 * p.detach()).requires_grad_() for name, p in model.named_parameters()}
            output = torch.func.functional_call(model, others, (x,))
            output.sum().backward()
            hook = model[-2].register_forward_hook(lambda layer, given, output: output * 2)
            seen += [
                t.norm().item()
                for t in (gradient, weight_gradient, first.grad, output, others["0.weight"].grad, model(x))
            ]
            hook.remove()
            first.grad = None
        return seen

    assert compare_with_one_process(pad_with_layers(), loop)[0] == 0


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")  # torch says so without a layout, too
@pytest.mark.parametrize("reentrant", [True, False])
@pytest.mark.parametrize("where", ["in the model", "in __call__", "in forward"])
def test_checkpointed_layers_are_pipelined(where: str, reentrant: bool) -> None:
    """With ``use_reentrant=True`` torch trains only those layers whose input needs a gradient: none but the last
    with the second batch."""

    def kept(function: Any, x: Tensor, place: str) -> Any:
        return checkpoint(function, x, use_reentrant=reentrant) if where == place else function(x)

    class Layer(nn.Linear):
        def __call__(self, x: Tensor) -> Any:
            return kept(super().__call__, x, "in __call__")

        def forward(self, x: Tensor) -> Tensor:
            output: Tensor = kept(super().forward, x, "in forward")
            return output

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList(Layer(WIDTH, WIDTH) for _ in range(4))
            self.last = nn.Linear(WIDTH, WIDTH)

        def forward(self, x: Tensor) -> Tensor:
            for layer in self.layers:
                x = kept(layer, x, "in the model")
            output: Tensor = self.last(x)
            return output

    xs = [x.requires_grad_(number != 1) for number, x in enumerate(batches(8, WIDTH))]
    difference, (notice,) = compare_with_one_process(Model(), steps(xs, square_loss))
    assert difference < 1e-10
    assert "stage 1: layers." in notice


@pytest.mark.slow
def test_mixed_precision_may_toggle_between_batches() -> None:
    def loop(model: nn.Module) -> list[float]:
        model.float()
        found = []
        for number, x in enumerate(batches(8, WIDTH, count=4)):
            with torch.autocast("cpu", torch.bfloat16, enabled=number % 2 == 1):
                output = model(x.float())
            output.float().square().mean().backward()
            found.append(F.mse_loss(output.float(), x.float()).item())
        return found

    plain, spread = pad_with_layers(), pad_with_layers()
    expected = loop(plain)
    with pipelined(spread, 2) as notices:
        assert loop(spread) == pytest.approx(expected, rel=1e-2)
    assert len(notices) == 1


@pytest.mark.slow
def test_split_without_gain_is_reported() -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.large, self.small = nn.Linear(WIDTH, 99), nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())

        def forward(self, x: Tensor) -> Tensor:
            output: Tensor = self.small(x @ self.large.weight.T @ self.large.weight)
            return output

    model = Model()
    with pipelined(model, 2) as notices:
        model(torch.randn(8, WIDTH)).sum().backward()
    assert notices[1].startswith("warning: worker has ")


def test_forked_copy_waiting_for_thread_is_terminated() -> None:
    with pytest.raises(ForkFailedError, match="it waits for something, perhaps another thread"):
        call_in_fork(threading.Event().wait, idle_timeout_s=0.5)


def test_forked_copy_has_no_side_effects() -> None:
    numbers: list[int] = []
    assert call_in_fork(lambda: numbers.append(1) or len(numbers)) == 1
    assert not numbers


def test_forked_copy_keeps_thread_count() -> None:
    def threads() -> int:
        torch.ones(500_000).exp()
        return torch.get_num_threads()

    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        assert threads() == call_in_fork(threads) == 2
    finally:
        torch.set_num_threads(before)
