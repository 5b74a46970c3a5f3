"""Checks that a model gives the same results when spread over several processes as in a single process.

Both versions run the first batch forward and backward in forked copies of the worker. The script's loss is not needed:
the backward pass is linear in the gradient of the outputs, so one random gradient shows any difference. Float64 makes
rounding errors much smaller than real differences. All samples get the same random numbers.
"""

from __future__ import annotations

import math
import os
import random
from mmap import mmap
from typing import Any

import numpy as np
import numpy.random  # imported before any fork, so that all forked processes inherit the same numpy seed
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from paceline.core.process.constant_rng import ConstantRandomMode
from paceline.extensions.layouts.layer_calls import force_eager_mode, remove_post_accumulate_hooks, surrogate_loss
from paceline.extensions.layouts.reachable_state import PRIMITIVE_TYPES, iter_reachable_values

BatchFingerprints = dict[
    str, str | list[float]
]  # name of an observed value -> text that must match exactly, or floats that may differ by rounding

# Prefix for the names of tensors with a ``grad_fn`` after the forward pass.
GRAD_TENSOR_PREFIX = "a tensor with a gradient in "
_NUM_PROJECTION_SUMS = 16
_ROW_SIZE = 1024
_NUM_COUNTER_SLOTS = 64


class _CountingConstantRng(ConstantRandomMode):
    """Replaces torch's random values with constants. Counts the draws in this process and its forked children."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._draws_per_process = memoryview(mmap(-1, 8 * _NUM_COUNTER_SLOTS)).cast("q")

    @property
    def num_values_drawn(self) -> int:
        return sum(self._draws_per_process)

    def on_random_op(self, numel: int) -> None:
        self._draws_per_process[os.getpid() % _NUM_COUNTER_SLOTS] += numel


def fingerprint_forward_backward(
    model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], *, use_float64: bool
) -> BatchFingerprints:
    """Runs the model forward and backward on one batch. Returns fingerprints of all outputs and gradients, and of all
    other values that the model's code may have changed. ``use_float64``: computes in float64.

    Changes the model, so call it only in a forked copy of the process, or undo the changes afterwards.
    """
    model.train()  # the check needs training mode, but the script's first batch may be an evaluation batch
    for tensor in {id(t): t for t in (*model.parameters(), *model.buffers())}.values():
        if isinstance(tensor, nn.Parameter):
            tensor.grad = None
            remove_post_accumulate_hooks(tensor)  # the script's hooks may send gradients to other hosts
        tensor.data = _detached_copy(tensor, use_float64=use_float64)
    leaves, tree = pytree.tree_flatten((args, kwargs))
    leaves = [_detached_copy(leaf, use_float64=use_float64) if isinstance(leaf, Tensor) else leaf for leaf in leaves]
    args, kwargs = pytree.tree_unflatten(leaves, tree)
    if use_float64:
        torch.set_default_dtype(torch.float64)
    constant_rng = _CountingConstantRng()
    with torch.enable_grad(), force_eager_mode(), constant_rng:
        roots = {"the output": model(*args, **kwargs), "the input": leaves, "the model": model}
    graph_outputs = {
        name: output
        for name, output in iter_reachable_values(roots)
        if isinstance(output, Tensor) and output.grad_fn is not None
    }
    losses = []
    for seed, output in enumerate(graph_outputs.values(), 1):
        gradient = _seeded_randn(output.numel(), seed).view(output.shape).to(output)
        losses.append(surrogate_loss(output, gradient / (1 + output.detach().norm())))
    with constant_rng:
        torch.autograd.backward(losses)
    observation: BatchFingerprints = {f"{GRAD_TENSOR_PREFIX}{name}": "" for name in graph_outputs}
    observation["the random numbers of torch"] = str(constant_rng.num_values_drawn)
    observation["the random numbers of Python"] = str(hash(random.getstate()))
    # The RNG state shows whether the model has drawn random numbers.
    observation["the random numbers of numpy"] = repr(np.random.get_state())
    for name, value in iter_reachable_values(roots):
        if isinstance(value, Tensor):
            observation |= _fingerprint_tensor(name, value)
            if value.is_leaf and value.grad is not None:
                observation |= _fingerprint_tensor(f"the gradient of {name}", value.grad)
        elif isinstance(value, PRIMITIVE_TYPES):
            observation[name] = [value] if isinstance(value, float) else repr(value)
    return observation


def names_of_differing_values(expected: BatchFingerprints, actual: BatchFingerprints, tolerance: float) -> list[str]:
    sizes = [
        _norm(value)
        for name, value in expected.items()
        if name.startswith("the gradient of") and isinstance(value, list)
    ]
    # A gradient near zero, such as that of a bias before a batch norm, is only rounding noise. So the tolerance for
    # small gradients is relative to the largest gradient.
    min_norm = 1e-3 * max(sizes, default=0.0) + 1e-9

    def differ(a: Any, b: Any) -> bool:
        if not isinstance(a, list) or not isinstance(b, list) or len(a) != len(b):
            return bool(a != b)
        distance = _norm([x - y for x, y in zip(a, b, strict=True)])
        return distance > tolerance * max(_norm(a), _norm(b), min_norm)

    return [name for name in {**expected, **actual} if differ(expected.get(name), actual.get(name))]


def _norm(values: list[float]) -> float:
    return math.hypot(*values)


def _detached_copy(tensor: Tensor, *, use_float64: bool) -> Tensor:
    """Returns a copy, since other processes may share the tensor's memory. ``use_float64``: converts floats to
    float64."""
    copied = tensor.detach().to(
        torch.float64 if use_float64 and tensor.is_floating_point() else tensor.dtype, copy=True
    )
    return copied.requires_grad_(tensor.requires_grad)


def _seeded_randn(count: int, seed: int) -> Tensor:
    return torch.randn(count, dtype=torch.float64, generator=torch.Generator().manual_seed(seed), device="cpu")


def _fingerprint_tensor(name: str, tensor: Tensor) -> BatchFingerprints:
    """Returns a fingerprint of the tensor for comparing two runs: its shape, and 16 randomly weighted sums of its
    values."""
    values = (tensor.detach().to_dense() if tensor.layout != torch.strided else tensor.detach()).cpu().flatten()
    values = (torch.view_as_real(values).flatten() if values.is_complex() else values).double()
    finite = nn.functional.pad(values, (0, -len(values) % _ROW_SIZE)).nan_to_num_(0.0, 0.0, 0.0)  # in a copy
    rows = finite.view(-1, _ROW_SIZE)
    # A value's weight is that of its row times that of its column: a draw for each value would take seconds.
    columns = (_seeded_randn(len(rows), 0) @ rows) * _seeded_randn(_ROW_SIZE, 1)
    sums = columns.view(-1, _NUM_PROJECTION_SUMS).sum(0)
    num_finite = int((finite[: len(values)] == values).count_nonzero())
    description = f"{tuple(tensor.shape)} {tensor.requires_grad} {num_finite}"
    return {name: sums.tolist(), f"the shape of {name}": description}
