"""Finds averages of the weights that a script computes itself, such as an exponential moving average of its model.

After a restart, it inspects the script's variables three times, and samples a few values of each tensor. A variable
counts as an average if its tensors have the shapes of the trained parameters, are close to them but not equal, and
change between two batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from paceline.engine.steps import script_numbers
from paceline.params.table import is_remote

_MOST = 8  # at most this many parameters are compared with a candidate for an average
_LONG = 10_000  # a list or dict with this many items is taken for data, not weights


@dataclass(frozen=True)
class _Copy:
    holder: Any  # the value of the script's variable through which the tensors were found
    container: Any  # the module, dict or list with the tensors: ``holder`` or one of its attributes
    values: tuple[float, ...]


class WeightAverages:
    def __init__(self, trained: Sequence[Sequence[torch.Tensor]], is_left_out: Callable[[Any], bool]) -> None:
        """Takes a first snapshot. Call this and ``find`` while the script waits for its next batch.

        ``trained`` has each optimizer's parameters; only averages of the first optimizer's are found. ``is_left_out``
        returns True for objects to ignore.
        """
        self._parameters = [one for one in trained[0] if _is_readable(one)][:_MOST]
        self._trained, self._is_left_out = {id(one) for parameters in trained for one in parameters}, is_left_out
        self._look()

    def _look(self) -> None:
        self._weights = _sample(self._parameters, self._parameters) or ()
        self._copies = dict(self._find_copies())

    def find(self) -> dict[str, Any]:
        """Returns the weight averages that have changed since the last snapshot, by the name of their variable."""
        copies, weights = self._copies, self._weights
        self._look()
        return {
            name: now.holder
            for name, now in self._copies.items()
            if name in copies and copies[name].container is now.container
            if now.values not in (copies[name].values, weights, self._weights)
        }

    def _find_copies(self) -> Iterator[tuple[str, _Copy]]:
        for name, holder in script_numbers.variables().items():
            for container in (holder, *script_numbers.attributes_of_users_object(holder)):
                tensors = [] if self._is_left_out(holder) or self._is_left_out(container) else _tensors_in(container)
                values = _sample(tensors, self._parameters) if self._trained.isdisjoint(map(id, tensors)) else None
                if values is not None and _is_near(values, self._weights):
                    yield name, _Copy(holder, container, values)


def _tensors_in(container: Any) -> list[torch.Tensor]:
    match container:
        case nn.Module():
            found: list[Any] = list(container.parameters())
        case dict() if len(container) < _LONG:
            found = list(container.values())
        case list() | tuple() if len(container) < _LONG:
            found = list(container)
        case _:
            return []
    return [one for one in found if isinstance(one, torch.Tensor) and _is_readable(one)]


def _is_readable(tensor: torch.Tensor) -> bool:
    is_here = not (tensor.is_meta or is_remote(tensor))
    return is_here and tensor.is_floating_point() and tensor.layout == torch.strided


def _sample(tensors: Sequence[torch.Tensor], like: Sequence[torch.Tensor]) -> tuple[float, ...] | None:
    """Returns a small sample of ``tensors``: the first and last value of a tensor for each shape in ``like``.

    Shapes are matched in order. Returns None if a shape has no match.
    """
    left, values = iter(tensors), list[float]()
    for one in like:
        tensor = next((tensor for tensor in left if tensor.shape == one.shape), None)
        if tensor is None:
            return None
        if tensor.numel():
            values += [float(tensor.detach()[(place,) * tensor.dim()]) for place in (0, -1)]
    return tuple(values)


def _is_near(values: Sequence[float], weights: Sequence[float]) -> bool:
    apart = sum(abs(one - other) for one, other in zip(values, weights, strict=True))
    return apart < sum(map(abs, weights)) / 2
