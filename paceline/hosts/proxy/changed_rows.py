"""Finds the rows of embedding tables that have changed since they were last sent to a remote worker."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory


class ChangedRows:
    """Finds changed rows by the step that last changed each row (``memory.stamps``). Tables without this record are
    compared with a copy of the values that were sent last."""

    def __init__(self, memory: OptimizerMemory, spec: OptimizerSpec) -> None:
        self._memory, self._spec = memory, spec
        self._told: dict[int, tuple[int, int]] = {}  # table -> (step, number of loaded checkpoints) at the last call
        # table -> the values sent last, for tables that do not record when each row changed
        self._known: dict[int, torch.Tensor] = {}

    def take_changes(
        self, param: int, now: torch.Tensor, some: Sequence[tuple[int, int]] = ()
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the indices and values of the rows of ``now`` that have changed since the last call. ``some``: row
        ranges to search; empty for the whole table. The caller must send these rows."""
        ranges = some or [(0, len(now))]
        if param not in self._memory.stamps:
            return self._compare(param, now, ranges)
        # read before the rows, so that the next call finds rows that change meanwhile
        done, loads = self._done(), self._memory.loads[0]
        told, at = self._told.get(param, (-1, -1))
        self._told[param] = done, loads
        stamps = self._memory.stamps[param].numpy()
        least = told if at == loads else -1
        found = [np.flatnonzero(stamps[first:end] > least) + first for first, end in ranges]
        numbers = torch.from_numpy(np.concatenate(found))
        return numbers, now[numbers]

    def _done(self) -> int:
        """Returns the number of the last optimizer step that was applied to all parameters."""
        memory, spec = self._memory, self._spec
        if spec.parts:
            return min(memory.applied)
        server_group = memory.stepped[spec.workers :][: memory.server_group[0]]
        return min(server_group, default=0)

    def _compare(
        self, param: int, now: torch.Tensor, ranges: Sequence[tuple[int, int]]
    ) -> tuple[torch.Tensor, torch.Tensor]:
        known = self._known.get(param)
        if known is None:
            self._known[param] = now.clone()
            numbers = torch.cat([torch.arange(first, end) for first, end in ranges])
            return numbers, self._known[param][numbers]
        found = [now[first:end].ne(known[first:end]).any(1).nonzero()[:, 0] + first for first, end in ranges]
        numbers = torch.cat(found)
        known[numbers] = rows = now[numbers]
        return numbers, rows
