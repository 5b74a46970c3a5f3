"""A model that is spread over processes trains as in one: the same loop, without a layout, says what is right."""

from __future__ import annotations

import copy
import gc
import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from paceline.errors import ConfigError
from tests.support.layouts.models import (
    LENGTH,
    WIDTH,
    Text,
    accumulate,
    compare_with_one_process,
    pipelined,
    square_loss,
    steps,
    text_loss,
    texts,
)
from tests.support.layouts.models import _one_thread as _one_thread

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")


@pytest.mark.slow
@pytest.mark.parametrize("stages", [2, 4])
def test_transformer_trains_as_in_one_process(stages: int) -> None:
    """Tied weights, masks, ignored labels, two outputs in the loss, batches of any size: also as many samples as
    words, when the masks look alike."""
    torch.manual_seed(0)
    difference, notices = compare_with_one_process(Text(), steps(texts(5, 6, 6, 2, 1, 7), text_loss), stages)
    assert difference < 1e-10
    (line,) = notices
    assert line.startswith(f"layout pipeline:{stages} · worker: words")
    assert line.endswith("3 micro-batches")
    assert f"stage {stages - 1}: blocks." in line


@pytest.mark.slow
def test_gradients_are_visible_to_script() -> None:
    torch.manual_seed(0)
    assert compare_with_one_process(Text(), accumulate)[0] < 1e-10


@pytest.mark.slow
def test_attribute_changes_reach_stages() -> None:
    """A dropout of everything is no matter of chance."""

    class Scaled(nn.Linear):
        scale: float | None = None

        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x) * (1.0 if self.scale is None else self.scale)

    def loop(model: Any) -> list[float]:
        seen = []
        for number in range(6):
            model[4].scale = [2.0, None, 0.5][number % 3]
            model[3].p = float(number == 3)
            seen += steps([torch.ones(4, 5).double()], square_loss)(model)
        return seen

    model = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Dropout(0.0), Scaled(5, 5))
    assert compare_with_one_process(model, loop)[0] < 1e-10


@pytest.mark.slow
def test_batch_norm_gets_unsplit_batch() -> None:
    model = nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 8), nn.BatchNorm1d(8))
    generator = torch.Generator().manual_seed(1)
    batches = [torch.randn(8, 5, generator=generator).double() for _ in range(3)]
    difference, notices = compare_with_one_process(model, steps(batches, square_loss))
    assert difference == 0.0
    assert notices[0].endswith("the batch in one piece")


@pytest.mark.slow
def test_changing_arguments_reach_stages() -> None:
    """A layer that gets a number with the first batch, and then a tensor; and one that returns a tuple."""

    class Scaled(nn.Linear):
        def forward(self, x: Tensor, scale: Any) -> Any:
            return super().forward(x) * (scale + 1), None

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList(Scaled(5, 5) for _ in range(3))

        def forward(self, x: Tensor) -> Tensor:
            scale = 0 if len(x) == 4 else torch.arange(5)
            for layer in self.layers:
                x, _ = layer(x, scale)
            return x

    batches = [torch.randn(size, 5).double() for size in (4, 3, 4)]
    difference, notices = compare_with_one_process(Model(), steps(batches, square_loss))
    assert difference < 1e-10
    assert len(notices) == 2


@pytest.mark.slow
def test_each_epoch_may_run_in_own_thread() -> None:
    """The kernel can tie a process to the thread that has forked it."""

    def loop(model: nn.Module) -> list[float]:
        seen: list[float] = []
        for _ in range(2):
            epoch = threading.Thread(target=lambda: seen.extend(steps([torch.ones(4, 5).double()], square_loss)(model)))
            epoch.start()
            epoch.join()
        return seen

    assert compare_with_one_process(nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 5)), loop)[0] < 1e-10


@pytest.mark.slow
def test_stage_may_have_no_parameters() -> None:
    batches = [torch.randn(size, 5).double() for size in (1, 4)]
    assert compare_with_one_process(nn.Sequential(nn.Linear(5, 5), nn.Tanh()), steps(batches, square_loss))[0] < 1e-10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "expected"), [(100, "the batch in one piece"), (300, "2 micro-batches"), (900, "4 micro-")]
)
def test_micro_batch_count_depends_on_work_per_weight(rows: int, expected: str) -> None:
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64))
    with pipelined(model, 2, parts=0) as lines:
        model(torch.randn(rows, 64)).sum().backward()
    assert expected in lines[0]


@pytest.mark.slow
def test_layers_may_modify_input_in_place() -> None:
    layers = [layer for _ in range(4) for layer in (nn.Linear(5, 5), nn.ReLU(inplace=True))]
    batches = [torch.randn(8, 5).double() for _ in range(3)]
    assert compare_with_one_process(nn.Sequential(*layers), steps(batches, square_loss), 4)[0] < 1e-10


class Counting(nn.Linear):
    """Scales its output by how often it was called."""

    def __init__(self) -> None:
        super().__init__(5, 5)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        return super().forward(x) / self.calls


@pytest.mark.slow
def test_call_counting_layers_get_unsplit_batch() -> None:
    batches = [torch.randn(8, 5).double() for _ in range(3)]
    difference, notices = compare_with_one_process(nn.Sequential(Counting(), Counting()), steps(batches, square_loss))
    assert difference < 1e-10
    assert notices[0].endswith("the batch in one piece")


@pytest.mark.slow
def test_layers_with_hooks_stay_in_worker() -> None:
    def loop(model: Any) -> list[float]:
        seen: list[float] = []
        hook = model[1].register_forward_hook(lambda layer, given, output: seen.append(output.sum().item()))
        other = model[4].weight.register_hook(lambda gradient: seen.append(gradient.norm().item()))
        steps([torch.ones(8, 5).double()] * 2, square_loss)(model)
        hook.remove()
        other.remove()
        return seen[-4:]

    assert compare_with_one_process(nn.Sequential(*(nn.Linear(5, 5) for _ in range(5))), loop)[0] < 1e-10


@pytest.mark.slow
def test_hooks_added_later_are_called() -> None:
    """Then the worker computes these layers."""

    def loop(model: Any) -> list[float]:
        seen: list[float] = []

        def see(*given: Any) -> None:
            seen.append(given[-1].sum().item())

        for hooked in (None, model[3].register_forward_hook, model[2].weight.register_hook, None):
            hook = hooked and hooked(see)
            seen += steps([torch.ones(8, 5).double()], square_loss)(model)
            if hook:
                hook.remove()
        assert len(seen) == 4 + 2
        return seen

    difference, notices = compare_with_one_process(nn.Sequential(*(nn.Linear(5, 5) for _ in range(4))), loop)
    assert difference < 1e-10
    assert len(notices) == 1


@pytest.mark.slow
def test_autocast_is_applied_per_batch() -> None:
    """Backward passes have none."""

    class Partly(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            with torch.autocast("cpu", enabled=False):
                return super().forward(x.float()).square()

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), Partly(8, 8), nn.Linear(8, 8), Partly(8, 8))
    plain, x = copy.deepcopy(model), torch.randn(4, 8)
    with pipelined(model, 2, parts=1):
        for dtype in (torch.bfloat16, None, torch.float16, torch.bfloat16):
            outputs = []
            for each in (plain, model):
                with torch.autocast("cpu", dtype, enabled=dtype is not None):
                    outputs.append(each(x))
                outputs[-1].sum().backward()
            assert torch.equal(*outputs)
    for plain_parameter, other in zip(plain.parameters(), model.parameters(), strict=True):
        assert torch.equal(plain_parameter.grad, other.grad)


@pytest.mark.slow
def test_time_first_layers_get_unsplit_batch() -> None:
    """Even if no word sees another one yet, as with weights that begin at zero."""
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 16, dropout=0.0)
    nn.init.zeros_(layer.self_attn.out_proj.weight)
    model = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
    batches = [torch.randn(LENGTH, 3, WIDTH).double() for _ in range(3)]
    difference, notices = compare_with_one_process(model, steps(batches, square_loss))
    assert difference < 1e-10
    assert notices[0].endswith("the batch in one piece")


@pytest.mark.slow
def test_layer_error_is_raised_in_script() -> None:
    model = nn.Sequential(nn.Identity(), nn.Linear(5, 5), nn.Linear(5, 5), nn.Linear(5, 5))
    x = torch.randn(4, 5)
    with pipelined(model, 2):
        model(x)
        with pytest.raises(RuntimeError, match="mat1 and mat2 shapes cannot be multiplied"):
            model(torch.randn(4, 6))
        model(x).sum().backward()
        assert model[3].weight.grad is not None


class Skips(nn.Module):
    """Uses the output of each layer twice."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.third = (nn.Linear(5, 5) for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        y = self.first(x)
        z = self.second(y)
        return z + y + self.third(z + y)


class KeepsAuxOutputs(nn.Module):
    """Its layers keep what the loss needs, as experts do."""

    class Layer(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            self.extra = x.square().mean()
            return super().forward(x)

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(self.Layer(5, 5) for _ in range(3)))

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "stages", "words", "fix"),
    [
        (Skips, 2, "Skips cannot be spread by pipeline:2: ", "run without --layout"),
        (
            KeepsAuxOutputs,
            2,
            "KeepsAuxOutputs cannot be spread by pipeline:2: none of its layers follow each other",
            "run without --layout",
        ),
        (
            lambda: nn.Sequential(nn.Linear(5, 5), nn.ReLU()),
            3,
            "pipeline:3: only 0, 1 of its layers",
            "--layout pipeline:2",
        ),
    ],
)
def test_model_without_layer_chain_is_rejected(
    make: Callable[[], nn.Module], stages: int, words: str, fix: str
) -> None:
    gc.collect()  # a small model beside a larger one is computed by the worker alone
    model = make()
    with pipelined(model, stages), pytest.raises(ConfigError) as caught:
        model(torch.randn(4, 5))
    assert words in caught.value.what
    assert caught.value.fix == fix


@pytest.mark.slow
def test_small_second_model_stays_in_worker() -> None:
    large, small = nn.Sequential(nn.Linear(9, 9), nn.Linear(9, 9)), nn.Linear(9, 1)
    x = torch.randn(4, 9)
    with pipelined(large, 2), pipelined(small, 2) as notices:
        small(large(x)).sum().backward()
    (line,) = notices
    assert line.startswith("Linear cannot be spread by pipeline:2: ")
    assert line.endswith("; each worker computes it alone")
    assert large[1].weight.grad is not None


@pytest.mark.slow
def test_double_backward_is_rejected() -> None:
    model = nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 5))
    x = torch.randn(4, 5, requires_grad=True)
    with pipelined(model, 2), pytest.raises(ConfigError, match="a gradient of gradients"):
        torch.autograd.grad(model(x).sum(), x, create_graph=True)
