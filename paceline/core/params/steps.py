"""Takes steps of SGD, Adam and AdamW with C code (steps.c), which backs up old values as it goes (``undo.py``).

Used only if steps.c is compiled and its results are bitwise equal to torch's.
"""

from __future__ import annotations

import ctypes
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import torch
from torch import optim

from paceline.core.params import compiled
from paceline.core.params.average import average_into
from paceline.core.params.compiled import Unaveraged

SAVED_BYTES = 2 * 3 * 64 * 4  # bytes that steps.c needs for backups: 2 buffers x 3 tensors x 64 float32 values
_SETTINGS = ("lr", "weight_decay", "momentum", "eps", "nesterov", "maximize")
_OF_SCALERS = ("grad_scale", "found_inf")  # attributes that GradScaler sets for one step


class _Piece(ctypes.Structure):
    _fields_ = (
        ("values", ctypes.c_void_p * 3),
        ("steps", ctypes.c_void_p),
        ("size", ctypes.c_int64),
        ("group", ctypes.c_int64),
    )


class _ParamGroup(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_double) for name in ("lr", "weight_decay", "momentum", "beta1", "beta2", "eps")),
        *((name, ctypes.c_int64) for name in ("decoupled_weight_decay", "nesterov", "maximize")),
    )


class CompiledSteps:
    """Updates the tensors of an optimizer's ``groups`` in C. Each tensor must already have its optimizer state in
    ``state``. Reads the hyper-parameters at each step."""

    def __init__(
        self, groups: Sequence[dict[str, Any]], state: Mapping[torch.Tensor, dict[str, Any]], is_adamw: bool = False
    ) -> None:
        self._settings, self._is_adam, self._is_adamw = groups, "betas" in groups[0], is_adamw
        self._held = []  # keeps the tensors alive: C has only their addresses
        pieces = []
        for number, group in enumerate(groups):
            for tensor in group["params"]:
                own = state.get(tensor, {})
                values = tensor, *(own[name] for name in _kept(group))
                self._held.append((values, own.get("step")))
                steps = own["step"].data_ptr() if self._is_adam else None
                pieces.append(_Piece(tuple(one.data_ptr() for one in values), steps, tensor.numel(), number))
        self._pieces, self._groups = (_Piece * len(pieces))(*pieces), (_ParamGroup * len(groups))()

    def __call__(self, gradients: Unaveraged, begun: int | None = None, saved: int | None = None) -> None:
        """Takes one step. ``begun``: the address of a progress counter, from which an interrupted step continues.
        ``saved``: the address of a backup buffer of SAVED_BYTES. Without them, the step cannot be resumed.
        """
        assert compiled.native is not None
        for one, group in zip(self._groups, self._settings, strict=True):
            one.beta1, one.beta2 = group.get("betas", (0.0, 0.0))
            for name in _SETTINGS:
                setattr(one, name, group.get(name, 0))
            # PyTorch 2.6 lacks this key.
            one.decoupled_weight_decay = group.get("decoupled_weight_decay", self._is_adamw)
        compiled.native.paceline_step(
            self._pieces, gradients.place, len(self._pieces), self._groups, self._is_adam, begun, saved
        )


def _kept(group: Mapping[str, Any]) -> Sequence[str]:
    """Returns the names of state tensors that have the parameter's shape."""
    return ("exp_avg", "exp_avg_sq") if "betas" in group else ("momentum_buffer",) if group["momentum"] else ()


def find(optimizer: optim.Optimizer) -> CompiledSteps | None:
    """Returns a C replacement for ``optimizer.step``; None if the optimizer is unsupported or has no state yet."""
    groups = optimizer.param_groups
    if type(optimizer) not in (optim.Adam, optim.AdamW, optim.SGD) or compiled.native is None or not _matches_torch():
        return None
    if any(getattr(optimizer, name, None) is not None for name in _OF_SCALERS):
        return None
    for group in groups:
        is_adam = "betas" in group
        # Unfused plain SGD is accepted too: a group that also has a table with sparse gradients is never fused.
        is_plain_sgd = not (is_adam or group["momentum"] or group["differentiable"]) and _matches_plain_sgd()
        if not (group.get("fused") is True or is_plain_sgd) or group["amsgrad" if is_adam else "dampening"]:
            return None
        names = (*_kept(group), "step") if is_adam else _kept(group)
        for tensor in group["params"]:
            state = optimizer.state.get(tensor, {})
            if not all(_is_plain(one) for one in (tensor, *map(state.get, names))):
                return None
    return CompiledSteps(groups, optimizer.state, type(optimizer) is optim.AdamW)


def _is_plain(tensor: torch.Tensor | None) -> bool:
    return (
        tensor is not None and tensor.dtype == torch.float32 and tensor.device.type == "cpu" and tensor.is_contiguous()
    )


@cache
def _matches_torch() -> bool:
    """True if steps.c is compiled, and its averages and steps are bitwise equal to torch's."""
    if compiled.native is None:
        return False
    param = torch.linspace(-3, 3, 1024).sin()
    given = [(param * k).cos() for k in range(2, 7)]
    first, second, gradient = (torch.empty_like(param) for _ in range(3))
    average_into(first, given[:3], [0.2, 0.3, 0.5])
    average_into(second, given[3:], [0.6, 0.4])
    average_into(gradient, [first, second], [0.3, 0.7])
    gradient *= 0.9
    unaveraged = Unaveraged([[[one] for one in host] for host in (given[:3], given[3:])])
    unaveraged.set([0.2, 0.3, 0.5, 0.6, 0.4], 0.7, 0.9)
    shared: dict[str, Any] = {"lr": 0.01, "weight_decay": 0.1, "maximize": False}

    state = {"exp_avg": param.cos() / 9, "exp_avg_sq": param.square() / 7, "step": torch.tensor(3.0)}
    its = {key: value.clone() for key, value in state.items()}
    own, as_torch = param.clone(), param.clone()
    CompiledSteps([{"params": [own], "betas": (0.8, 0.95), "eps": 1e-3, **shared}], {own: its})(unaveraged)
    mean, square, steps = state.values()
    as_lists = [as_torch], [gradient], [mean], [square]
    torch._fused_adam_(*as_lists, [], [steps + 1], beta1=0.8, beta2=0.95, eps=1e-3, amsgrad=False, **shared)
    pairs = [(own, as_torch), (its["exp_avg"], mean), (its["exp_avg_sq"], square)]

    momentum, kept = param.cos(), {"momentum_buffer": param.cos()}
    own, as_torch = param.clone(), param.clone()
    shared |= {"momentum": 0.9, "nesterov": True}
    CompiledSteps([{"params": [own], **shared}], {own: kept})(unaveraged)
    torch._fused_sgd_([as_torch], [gradient], [momentum], dampening=0.0, is_first_step=False, **shared)
    pairs += [(own, as_torch), (kept["momentum_buffer"], momentum)]
    return all(torch.equal(mine, other) for mine, other in pairs)


@cache
def _matches_plain_sgd() -> bool:
    """True if the results of steps.c are bitwise equal to those of torch's unfused SGD without momentum."""
    param = torch.linspace(-3, 3, 1024).sin()
    own, gradient = param.clone(), (param * 2).cos()
    CompiledSteps([{"params": [own], "lr": 0.3, "weight_decay": 0.1, "momentum": 0}], {})(Unaveraged([[[gradient]]]))
    return torch.equal(own, param.add(gradient.add(param, alpha=0.1), alpha=-0.3))
