"""Commands from a worker to its pipeline stages on other hosts. More commands are in ``network/tensor_commands.py``.

A command passes through all stages, like a batch, and returns to the worker. Batches and commands keep their order, so
a stage finishes an optimizer step before it computes the next batch.
"""

from __future__ import annotations

from typing import Any

import msgspec

from paceline.extensions.layouts.layer_calls import LayerCall

MEASURE_HOSTS = "measure"  # the first command: each stage adds its ``StageResources`` to a list
ASSIGN_LAYERS = "layers"  # the second command: tells the stages which layers to compute
COMPUTE_GRAD_NORM = "norm"  # requests the gradient norm; each stage adds the contribution of its own parameters
OPTIMIZER_STEP = "step"  # makes all stages do an optimizer step
BROADCAST_PARAMETERS = "share"  # copies the parameters of worker 0's stages to the stages of all other workers
COMMAND_DONE = "done"  # marks a command as answered; later stages only forward the message to the worker


class StageLayerPlan(msgspec.Struct, frozen=True):
    """Tells the stages which layers to compute: stage k computes the layers from ``layer_boundaries[k]`` up to
    ``layer_boundaries[k + 1]``."""

    layers: list[LayerCall]
    layer_boundaries: list[int]
    crc_by_name: dict[str, int] = {}  # each stage adds those of its tensors, as its own script has built them


class StageStep(msgspec.Struct, frozen=True):
    """Makes all stages do a step with one of the script's optimizers."""

    optimizer_index: int  # index of the optimizer, in the order in which the script wrapped them
    param_group_settings: list[dict[str, Any]]
    param_mask: bytes  # one byte for each parameter of the stages, 1 if it has a gradient
    gradient_weights: dict[int, float]  # worker's rank -> the factor of its gradient in the weighted average
