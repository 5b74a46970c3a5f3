"""Checks that a model computes the same over several processes as in one process.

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

from paceline.core.process.constant_rng import SteadyRandom
from paceline.extensions.layouts.layers import loss_with, uncompiled, without_hooks
from paceline.extensions.layouts.reachable_state import PLAIN, reached

SeenBatch = dict[
    str, str | list[float]
]  # name of an observed value -> text that must match exactly, or floats that may differ by rounding

LEFT = "a tensor with a gradient in "  # prefix for the names of tensors with a ``grad_fn`` after the forward pass
_SUMS = 16
_SLOTS = 64


class _Steady(SteadyRandom):
    """Replaces torch's random values by constants, and counts how many this process and its forked children draw."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._counts = memoryview(mmap(-1, 8 * _SLOTS)).cast("q")

    @property
    def drawn(self) -> int:
        return sum(self._counts)

    def drew(self, count: int) -> None:
        self._counts[os.getpid() % _SLOTS] += count


def observe(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], *, exact: bool) -> SeenBatch:
    """Runs the model forward and backward on one batch. Returns fingerprints of all outputs and gradients, and of all
    other values that the model's code may have changed. ``exact``: computes in float64.

    Changes the model, so call it only in a forked copy of the process, or where the changes are undone.
    """
    model.train()  # the check needs training mode, but the script's first batch may be an evaluation batch
    for tensor in {id(t): t for t in (*model.parameters(), *model.buffers())}.values():
        if isinstance(tensor, nn.Parameter):
            tensor.grad = None
            without_hooks(tensor)  # the script's hooks may send gradients to other hosts
        tensor.data = _copy(tensor, exact=exact)
    leaves, tree = pytree.tree_flatten((args, kwargs))
    leaves = [_copy(leaf, exact=exact) if isinstance(leaf, Tensor) else leaf for leaf in leaves]
    args, kwargs = pytree.tree_unflatten(leaves, tree)
    if exact:
        torch.set_default_dtype(torch.float64)
    steady = _Steady()
    with torch.enable_grad(), uncompiled(), steady:
        roots = {"the output": model(*args, **kwargs), "the input": leaves, "the model": model}
    ends = {name: end for name, end in reached(roots) if isinstance(end, Tensor) and end.grad_fn is not None}
    losses = []
    for number, end in enumerate(ends.values(), 1):
        gradient = _noise(end.numel(), number).view(end.shape).to(end)
        losses.append(loss_with(end, gradient / (1 + end.detach().norm())))
    with steady:
        torch.autograd.backward(losses)
    seen: SeenBatch = {f"{LEFT}{name}": "" for name in ends}
    seen["the random numbers of torch"] = str(steady.drawn)
    seen["the random numbers of Python"] = str(hash(random.getstate()))
    # The RNG state shows whether the model has drawn random numbers.
    seen["the random numbers of numpy"] = repr(np.random.get_state())
    for name, value in reached(roots):
        if isinstance(value, Tensor):
            seen |= _told(name, value)
            if value.is_leaf and value.grad is not None:
                seen |= _told(f"the gradient of {name}", value.grad)
        elif isinstance(value, PLAIN):
            seen[name] = [value] if isinstance(value, float) else repr(value)
    return seen


def differing(one: SeenBatch, other: SeenBatch, tolerance: float) -> list[str]:
    sizes = [
        _norm(value) for name, value in one.items() if name.startswith("the gradient of") and isinstance(value, list)
    ]
    # A gradient near zero, such as that of a bias before a batch norm, is only rounding noise. So the tolerance for
    # small gradients is relative to the largest gradient.
    least = 1e-3 * max(sizes, default=0.0) + 1e-9

    def differ(a: Any, b: Any) -> bool:
        if not isinstance(a, list) or not isinstance(b, list) or len(a) != len(b):
            return bool(a != b)
        far = _norm([x - y for x, y in zip(a, b, strict=True)])
        return far > tolerance * max(_norm(a), _norm(b), least)

    return [name for name in {**one, **other} if differ(one.get(name), other.get(name))]


def _norm(values: list[float]) -> float:
    return math.hypot(*values)


def _copy(tensor: Tensor, *, exact: bool) -> Tensor:
    """Returns a copy, as other processes may share the tensor's memory. ``exact``: converts floats to float64."""
    copied = tensor.detach().to(torch.float64 if exact and tensor.is_floating_point() else tensor.dtype, copy=True)
    return copied.requires_grad_(tensor.requires_grad)


def _noise(count: int, seed: int) -> Tensor:
    return torch.randn(count, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


def _told(name: str, tensor: Tensor) -> SeenBatch:
    """Returns a fingerprint of the tensor for comparing two runs: its shape, and 16 randomly weighted sums of its
    values."""
    values = (tensor.detach().to_dense() if tensor.layout != torch.strided else tensor.detach()).cpu().flatten()
    values = (torch.view_as_real(values).flatten() if values.is_complex() else values).double()
    finite = values.isfinite()
    values = values.where(finite, 0.0) * _noise(len(values), 0)
    sums = nn.functional.pad(values, (0, -len(values) % _SUMS)).view(-1, _SUMS).sum(0)
    kind = f"{tuple(tensor.shape)} {tensor.requires_grad} {int(finite.sum())}"
    return {name: sums.tolist(), f"the shape of {name}": kind}
