"""Detects buffers of which a step overwrites only some values, such as a queue of keys (MoCo) or a memory bank.

Such buffers must not be averaged over workers, unlike running statistics. A batch changes all values of a running
statistic, but only some values of a queue.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

MARKS = "written in parts"  # name of the mask of buffers that are copied from one worker, not averaged


def is_statistic(module: nn.Module) -> bool:
    """True for batch norm modules, whose buffers are running statistics."""
    return isinstance(module, nn.modules.batchnorm._NormBase)


class PartlyWritten:
    """Compares a buffer's first changes, to find out whether the model changes only some of the values in each step."""

    def __init__(self) -> None:
        self._version = (0, 0)  # id and ``_version`` of the buffer at the last call
        self._before: torch.Tensor | None = None
        self._changed: torch.Tensor | None = None  # True for each value that the last change has written
        self.is_known = False

    def look(self, buffer: torch.Tensor) -> bool:
        """Returns True once, when it finds that steps overwrite only part of the buffer. Called after each step."""
        version = (id(buffer), buffer._version)
        if self.is_known or version == self._version:
            return False
        is_first, self._version = self._version == (0, 0), version
        if is_first:
            return False  # make no copy before the first change: most buffers never change
        values = buffer.detach()
        if self._before is None:
            self._before = values.clone()
            return False
        if self._before.shape != values.shape:
            self.is_known = True
            return False
        changed = self._before != values
        if self._changed is None:
            self._before.copy_(values)
            self._changed = changed
            return False
        found = bool(changed.any()) and bool((self._changed & ~changed).any())
        self.is_known, self._before, self._changed = True, None, None
        return found


def taken_from_one(names: Sequence[str], marks: Sequence[int]) -> set[int]:
    """Returns the indices of buffers to copy from one worker instead of averaging: all buffers of a module in which any
    buffer has a 1 in ``marks``. So a queue and its write position stay together."""
    modules = {name.rpartition(".")[0] for name, mark in zip(names, marks, strict=True) if mark}
    return {place for place, name in enumerate(names) if name.rpartition(".")[0] in modules}
