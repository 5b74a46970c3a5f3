"""Detects when a script accesses ``.data`` of a parameter or gradient; ``_version`` misses writes through ``.data``.

Until the first access, a worker can skip comparing all parameters in each step, which takes 5 % of a small model's
time.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import nn

_usual: Any = torch.Tensor.data
_uses = 0
_IS_USED = "_paceline_data_is_used"  # name of a flag on a gradient tensor: True once its ``.data`` was accessed


def watch() -> None:
    """Begins to count how often ``data`` of any ``nn.Parameter`` is read or assigned."""
    if "data" not in vars(nn.Parameter):
        nn.Parameter.data = property(_get, _set)  # type: ignore[assignment]


def uses() -> int:
    """Returns how often ``data`` of any parameter was read or assigned."""
    return _uses


def watch_gradient(gradient: torch.Tensor) -> None:
    """Starts to record whether ``gradient.data`` is read or assigned."""
    if vars(torch.Tensor).get("data") is not _watched:
        torch.Tensor.data = _watched  # type: ignore[assignment]
    setattr(gradient, _IS_USED, False)


class GradientMark(NamedTuple):
    """A gradient and its ``_version`` at some moment, to notice later changes."""

    gradient: torch.Tensor
    version: int

    @staticmethod
    def of(gradient: torch.Tensor) -> GradientMark:
        if not hasattr(gradient, _IS_USED):
            watch_gradient(gradient)
        return GradientMark(gradient, gradient._version)

    def is_of(self, gradient: torch.Tensor | None, *, writes: int = 0) -> bool:
        """True if ``gradient`` is the remembered tensor and was modified in place exactly ``writes`` times since.

        Always False if its ``.data`` was accessed since ``watch_gradient``.
        """
        marked = self.gradient
        return gradient is marked and marked._version == self.version + writes and not getattr(marked, _IS_USED)


def replace(parameter: nn.Parameter, values: torch.Tensor) -> None:
    """Assigns ``parameter.data`` without counting it as an access by the script."""
    _usual.__set__(parameter, values)


def _get(parameter: nn.Parameter) -> torch.Tensor:
    global _uses
    _uses += 1
    values: torch.Tensor = _usual.__get__(parameter)
    return values


def _set(parameter: nn.Parameter, values: torch.Tensor) -> None:
    global _uses
    _uses += 1
    _usual.__set__(parameter, values)


def _get_watched(tensor: torch.Tensor) -> torch.Tensor:
    if hasattr(tensor, _IS_USED):
        setattr(tensor, _IS_USED, True)
    values: torch.Tensor = _usual.__get__(tensor)
    return values


def _set_watched(tensor: torch.Tensor, values: torch.Tensor) -> None:
    if hasattr(tensor, _IS_USED):
        setattr(tensor, _IS_USED, True)
    _usual.__set__(tensor, values)


_watched = property(_get_watched, _set_watched)
