"""A plan has the bytes that arithmetic and a real backward pass tell, and allocates no parameters."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from paceline.extensions.layouts.layout_memory import (
    MemoryEstimate,
    estimates_for_separate_hosts,
    host_total_bytes,
    param_and_grad_bytes_by_process,
)
from paceline.extensions.layouts.memory_estimator import MemoryEstimator, StopAtBackward
from tests.support.layouts.models import Text, text_loss, texts


def test_parameters_have_one_owner_and_gradients_follow_use() -> None:
    sizes = {1: 10, 2: 20, 3: 30, 4: 40}
    assert param_and_grad_bytes_by_process(sizes, [{2, 3}, {3, 4}]) == [(10, 10), (50, 50), (40, 70)]


def test_memory_shared_by_workers_counts_once() -> None:
    needs = [
        MemoryEstimate("worker", activations_bytes=5, program_bytes=1),
        MemoryEstimate("stage 1", parameters_bytes=2),
        MemoryEstimate("shared", optimizer_bytes=7),
    ]
    assert host_total_bytes(needs, 3) == 3 * (6 + 2) + 7


def test_multi_host_stages_divide_optimizer_state() -> None:
    needs = [
        MemoryEstimate("worker", parameters_bytes=30, gradients_bytes=30),
        MemoryEstimate("stage 1", "", 0.5, 10, 10),
    ]
    shared = MemoryEstimate("shared", parameters_bytes=40, gradients_bytes=40, optimizer_bytes=80)
    worker, stage = estimates_for_separate_hosts(needs, shared, 1)
    assert (worker.parameters_bytes, worker.gradients_bytes, worker.optimizer_bytes) == (60, 60, 60)
    assert (stage.parameters_bytes, stage.gradients_bytes, stage.optimizer_bytes) == (10, 10, 20)
    assert [need.gradients_bytes for need in estimates_for_separate_hosts(needs, shared, 2)] == [90, 30]


def estimate_needs(
    make: Callable[[], nn.Module], x: Tensor, loss_of: Callable[[Any, Tensor], Tensor]
) -> list[MemoryEstimate]:
    rehearsal = MemoryEstimator(2)
    with suppress(StopAtBackward), rehearsal.fake_parameters_mode():
        model = make()
        rehearsal.install_simulated_pipeline(model, lambda _: None)
        loss_of(model(x), x).backward()
    return rehearsal.memory_estimates(list(model.parameters()))


def autograd_saved_bytes(model: nn.Module, x: Tensor, loss_of: Callable[[Any, Tensor], Tensor]) -> int:
    """Counts what autograd really keeps for a backward pass, without parameters."""
    kept: dict[int, Tensor] = {}

    def pack(tensor: Tensor) -> Tensor:
        kept[tensor.untyped_storage().data_ptr()] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        loss_of(model(x), x)
    for parameter in model.parameters():
        kept.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(tensor.untyped_storage().nbytes() for tensor in kept.values())


def square(output: Tensor, _: Tensor) -> Tensor:
    return output.square().mean()


def layers() -> nn.Module:
    return nn.Sequential(*(nn.Sequential(nn.Linear(64, 64), nn.Tanh()) for _ in range(4)))


def test_parameters_and_gradients_are_divided_with_layers() -> None:
    worker, stage = estimate_needs(layers, torch.randn(32, 64), square)
    each = 2 * (64 * 64 + 64) * 4
    assert [worker.parameters_bytes, worker.gradients_bytes] == [each, each]
    assert [stage.parameters_bytes, stage.gradients_bytes] == [each, each]
    assert worker.work == pytest.approx(0.5, abs=0.01)
    assert (worker.layers, stage.layers) == ("0.0 to 1.1 and all other layers", "2.0 to 3.1")


def test_frozen_layer_has_no_gradient() -> None:
    def frozen() -> nn.Module:
        model = layers()
        model[2:].requires_grad_(False)  # type: ignore[index]
        return model

    worker, stage = estimate_needs(frozen, torch.randn(32, 64), square)
    assert worker.gradients_bytes == worker.parameters_bytes == stage.parameters_bytes
    assert stage.gradients_bytes == 0


def test_activations_match_real_batch_plus_stage_input() -> None:
    x = torch.randn(256, 64)
    planned = sum(need.activations_bytes for need in estimate_needs(layers, x, square))
    assert planned == autograd_saved_bytes(layers(), x, square) + x.nbytes


@pytest.mark.slow
def test_transformer_activations_include_loss() -> None:
    x = texts(64)[0]
    planned = sum(need.activations_bytes for need in estimate_needs(Text, x, text_loss))
    assert planned == pytest.approx(autograd_saved_bytes(Text(), x, text_loss), rel=0.05)


def test_model_larger_than_any_host_is_estimated() -> None:
    """Each of its matrices has 4 GB."""

    def large() -> nn.Module:
        return nn.Sequential(*(nn.Linear(32_768, 32_768) for _ in range(50)))

    needs = estimate_needs(large, torch.randn(1, 32_768), square)
    assert sum(need.parameters_bytes for need in needs) == 50 * (32_768 + 1) * 32_768 * 4


def test_modules_have_real_parameters_after_estimate() -> None:
    estimate_needs(layers, torch.randn(32, 64), square)
    model = nn.Linear(2, 2)
    F.linear(torch.ones(1, 2), model.weight).sum().backward()
    assert model.weight.grad is not None
    assert model.weight.grad.tolist() == [[1, 1], [1, 1]]
