"""Trains a model whose layers are on several devices, for real GPUs and for imitated ones."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch import nn

from paceline.extensions.layouts.multi_gpu_pipeline import MultiGpuPipeline
from tests.support.layouts.models import Loop, steps, text_loss, texts


@contextmanager
def on_devices(model: nn.Module, devices: Sequence[str]) -> Iterator[list[str]]:
    """Spreads the model over the devices, in 3 micro-batches. Gives what the user is told."""
    notices: list[str] = []
    stages = MultiGpuPipeline(model, [torch.device(name) for name in devices], 3, notices.append, lambda: None)
    try:
        yield notices
    finally:
        stages.close()


def move_model(model: nn.Module, device: str) -> nn.Module:
    """Moves the model, and keeps tied weights tied: without the switch, an imitated device gets two copies."""
    torch.__future__.set_swap_module_params_on_conversion(True)
    try:
        return model.to(device)
    finally:
        torch.__future__.set_swap_module_params_on_conversion(False)


def compare_with_one_device(model: nn.Module, loop: Loop, devices: Sequence[str]) -> tuple[float, list[str]]:
    """Returns by how much the parameters and buffers after the loop differ from those on one device."""
    model = model.double()
    plain = copy.deepcopy(model)
    expected = loop(plain)
    with on_devices(move_model(model, devices[0]), devices) as notices:
        assert loop(model) == pytest.approx(expected, abs=1e-10)
    pairs = zip(plain.state_dict().values(), model.state_dict().values(), strict=True)
    return max((tensor - other.cpu()).abs().max().item() for tensor, other in pairs), notices


def train_text(model: Any) -> list[float]:
    """Batches of all sizes, and an evaluation. Also calls a layer by itself, and ``forward``."""
    device = model.words.weight.device
    seen: list[float] = steps([x.to(device) for x in texts(5, 6, 2, 1)], text_loss)(model)
    x = texts(3)[0].to(device)
    with torch.no_grad():
        seen.append(text_loss(model.eval()(x), x).item())
        seen.append(text_loss(model.forward(x), x).item())
        seen.append(model.blocks[-1](model.words(x), mask=None).sum().item())
    return seen
