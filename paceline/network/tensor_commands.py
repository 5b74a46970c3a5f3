"""Commands that read or write tensors in another process.

A ``TensorHeader`` (``network/tensor_channel.py``) has the command in its field ``order``, and the argument in ``told``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from torch import Tensor

WRITE = "write"  # sets a tensor's values. Argument: a ``TensorRef``, which names the tensor
WRITE_STATE = "write state"  # sets a parameter's optimizer state. Argument: a ``ParameterState``
READ = "read"  # returns a tensor's values. Argument: a ``TensorRef``, which names the tensor
READ_STATE = "read state"  # returns a parameter's optimizer state. Argument: its name
SCALE = "scale"  # multiplies all gradients by a factor. Argument: the factor


class TensorRef(msgspec.Struct, frozen=True):
    """Names a parameter or buffer in a command. ``gradient``: True to refer to the parameter's gradient instead."""

    name: str
    gradient: bool = False


class ParameterState(msgspec.Struct, frozen=True):
    """The optimizer state of one parameter. ``document``: the state without tensors; ``keys``: the tensors' names."""

    name: str
    document: Any
    keys: list[str]


class Norm(msgspec.Struct, frozen=True):
    """Requests the sum of ``|g| ** order`` over averaged gradients, or the largest ``|g|`` if ``order`` is infinite."""

    order: float
    chosen: bytes  # a byte for each parameter: 1 if its gradient is part of the norm
    averaged: dict[int, float]  # worker -> weight of its gradient in the average
    # the partial norm from earlier pipeline stages: their sum of ``|g| ** order``, or their largest ``|g|``
    total: float = 0.0


def encode(told: Any) -> bytes:
    return msgspec.msgpack.encode(told)


def mean(gradients: Mapping[int, list[Tensor | None]], weights: Mapping[int, float]) -> list[Tensor | None]:
    """Returns the weighted mean of the workers' gradients, by parameter. A missing gradient counts as zero."""
    if len(gradients) == 1:
        return next(iter(gradients.values()))
    total, workers = sum(weights.values()), sorted(gradients)

    def mean_of(some: Sequence[Tensor | None]) -> Tensor | None:
        parts = [g * (weights[worker] / total) for worker, g in zip(workers, some, strict=True) if g is not None]
        return sum(parts[1:], parts[0]) if parts else None

    return [mean_of(some) for some in zip(*(gradients[worker] for worker in workers), strict=True)]
