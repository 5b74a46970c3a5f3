"""Commands that read or write tensors in another process.

A command is sent in the fields ``command`` and ``argument`` of a ``TensorHeader`` (``network/tensor_channel.py``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from torch import Tensor

WRITE = "write"  # sets a tensor's values. Argument: a ``TensorRef``, which names the tensor
WRITE_STATE = "write state"  # sets a parameter's optimizer state. Argument: a ``ParameterOptimizerState``
READ = "read"  # returns a tensor's values. Argument: a ``TensorRef``, which names the tensor
READ_STATE = "read state"  # returns a parameter's optimizer state. Argument: its name
SCALE_GRADIENTS = "scale"  # multiplies all gradients by a factor. Argument: the factor


class TensorRef(msgspec.Struct, frozen=True, omit_defaults=True):
    """Names a parameter or buffer in a command. ``is_gradient``: True to refer to the parameter's gradient instead."""

    name: str
    is_gradient: bool = False
    known_crc: int | None = None  # the answer to READ may leave out values that have this ``tensor_crc``


class ParameterOptimizerState(msgspec.Struct, frozen=True):
    """The optimizer state of one parameter. ``packed_state``: the state without tensors; ``tensor_names``: the tensors'
    names."""

    name: str
    packed_state: Any
    tensor_names: list[str]


class GradientNormRequest(msgspec.Struct, frozen=True):
    """Requests the sum of ``|g| ** norm_type`` over averaged gradients, or the largest ``|g|`` if ``norm_type`` is
    infinite."""

    norm_type: float
    param_mask: bytes  # a byte for each parameter: 1 if its gradient is part of the norm
    gradient_weights: dict[int, float]  # worker -> weight of its gradient in the average
    # the partial norm from earlier pipeline stages: their sum of ``|g| ** norm_type``, or their largest ``|g|``
    partial_norm: float = 0.0


def encode_argument(argument: Any) -> bytes:
    return msgspec.msgpack.encode(argument)


def weighted_mean_gradients(
    gradients: Mapping[int, list[Tensor | None]], weights: Mapping[int, float]
) -> list[Tensor | None]:
    """Returns the weighted mean of the workers' gradients, by parameter. A missing gradient counts as zero."""
    if len(gradients) == 1:
        return next(iter(gradients.values()))
    total = sum(weights.values())
    workers = sorted(gradients)

    def mean_of(param_gradients: Sequence[Tensor | None]) -> Tensor | None:
        terms = [
            g * (weights[worker] / total) for worker, g in zip(workers, param_gradients, strict=True) if g is not None
        ]
        return sum(terms[1:], terms[0]) if terms else None

    return [
        mean_of(param_gradients) for param_gradients in zip(*(gradients[worker] for worker in workers), strict=True)
    ]
