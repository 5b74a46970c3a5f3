"""Stretches a model's forward and backward passes with pauses, so that several virtual hosts fit on two cores.

Each layer pauses for its share of the time, so the gradients appear one after the other, as in a larger model.
"""

from __future__ import annotations

import platform
import time
from typing import Any

from torch import Tensor, nn

from benchmarks.harness.trials import Trial
from benchmarks.workloads.trial_steps import sleep_until

_FORWARD_FRACTION = 1 / 3


def stretch_layers(model: nn.Module, trial: Trial) -> None:
    """A batch then takes ``batch_s`` on the fastest host, and a part of a batch takes that part of the time."""
    cluster = trial.cluster
    if not cluster.batch_s:
        return
    speed = cluster.speeds[int(platform.node().removeprefix("host"))]
    layers = [module for module in model.modules() if _count_weights(module)]
    sample_s = cluster.batch_s / trial.batch_size * max(cluster.speeds) / speed
    weight_s = sample_s / sum(map(_count_weights, layers))
    due_s = 0.0

    def begin(*_: Any) -> None:
        nonlocal due_s
        due_s = time.monotonic()

    def pause(pause_s: float) -> None:
        nonlocal due_s
        due_s += pause_s  # the time that the layer has really taken is a part of its pause
        sleep_until(due_s)

    def after_forward(layer: nn.Module, _: Any, output: Tensor) -> None:
        layer_s = weight_s * _count_weights(layer) * len(output)
        if output.requires_grad:
            pause(_FORWARD_FRACTION * layer_s)
            output.register_hook(lambda _: pause((1 - _FORWARD_FRACTION) * layer_s))

    model.register_forward_pre_hook(begin)
    for layer in layers:
        layer.register_forward_hook(after_forward)


def _count_weights(module: nn.Module) -> int:
    """Counts only the weights of trained matrix products and convolutions."""
    return module.weight.numel() if isinstance(module, nn.Linear | nn.Conv2d) and module.weight.requires_grad else 0
