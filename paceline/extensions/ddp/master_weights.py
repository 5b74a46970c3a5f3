"""Recognizes an optimizer that trains float32 copies of a 16-bit model's parameters (master weights)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

from paceline.extensions.ddp.plain_models import find_outermost_modules


def are_master_weights(tensors: Sequence[Tensor], models: Iterable[nn.Module]) -> bool:
    """True if each tensor belongs to no module, and rounds to a 16-bit parameter of the models."""
    parameters = [parameter for model in models for parameter in model.parameters() if parameter.itemsize == 2]
    for tensor in tensors:
        index = next((index for index, each in enumerate(parameters) if _rounds_to(tensor, each)), None)
        if index is None:
            return False
        del parameters[index]
    return bool(tensors) and not find_outermost_modules(tensors)


def _rounds_to(tensor: Tensor, parameter: Tensor) -> bool:
    is_candidate = tensor.requires_grad and tensor.dtype == torch.float32 and tensor.shape == parameter.shape
    return is_candidate and torch.equal(tensor.detach().to(parameter), parameter)
