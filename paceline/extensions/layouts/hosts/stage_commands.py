"""Commands from a worker to its pipeline stages on other hosts. More commands are in ``network/tensor_commands.py``.

A command passes through all stages, like a batch, and returns to the worker. Batches and commands keep their order, so
a stage finishes an optimizer step before it computes the next batch.
"""

from __future__ import annotations

from typing import Any

import msgspec

from paceline.extensions.layouts.layers import LayerCall

LAYERS = "layers"  # the first command: tells the stages which layers to compute
NORM = "norm"  # requests the gradient norm; each stage adds the contribution of its own parameters
STEP = "step"  # makes all stages do an optimizer step
SHARE = "share"  # copies the parameters of worker 0's stages to the stages of all other workers
DONE = "done"  # marks a command as answered; later stages only forward the message to the worker


class StagePlan(msgspec.Struct, frozen=True):
    """Tells the stages which layers to compute: stage k computes ``layers[bounds[k] : bounds[k + 1]]``."""

    layers: list[LayerCall]
    bounds: list[int]


class StageStep(msgspec.Struct, frozen=True):
    """Makes all stages do a step with one of the script's optimizers."""

    optimizer: int  # index of the optimizer, in the order in which the script wrapped them
    settings: list[dict[str, Any]]
    chosen: bytes  # one byte for each parameter of the stages, 1 if it has a gradient
    averaged: dict[int, float]  # worker's rank -> the factor of its gradient in the weighted average
