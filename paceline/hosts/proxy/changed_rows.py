"""Finds the rows of embedding tables that have changed since they were last sent to a remote worker."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory


class ChangedRowTracker:
    """Finds changed rows from ``memory.stamps``, which records the last step that changed each row. A table without
    stamps is compared with a copy of the values last sent."""

    def __init__(self, memory: OptimizerMemory, spec: OptimizerSpec) -> None:
        self._memory = memory
        self._spec = spec
        # Table -> (step, number of loaded checkpoints) as of the last ``take_changed_rows`` call.
        self._sent_version_by_table: dict[int, tuple[int, int]] = {}
        # table -> the values sent last, for tables that do not record when each row changed
        self._sent_values_by_table: dict[int, torch.Tensor] = {}

    def take_changed_rows(
        self, param: int, weight: torch.Tensor, row_ranges: Sequence[tuple[int, int]] = ()
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the indices and values of the rows of ``weight`` that have changed since the last call.
        ``row_ranges``: row ranges to search; empty for the whole table. The caller must send these rows."""
        ranges = row_ranges or [(0, len(weight))]
        if param not in self._memory.row_versions:
            return self._diff_with_last_sent(param, weight, ranges)
        # Read the step number before the rows, so that the next call finds rows that change in between.
        applied_step = self._last_applied_step()
        num_loads = self._memory.num_checkpoint_loads[0]
        sent_step, sent_loads = self._sent_version_by_table.get(param, (-1, -1))
        self._sent_version_by_table[param] = applied_step, num_loads
        stamps = self._memory.row_versions[param].numpy()
        since_step = sent_step if sent_loads == num_loads else -1
        changed = [np.flatnonzero(stamps[first:end] > since_step) + first for first, end in ranges]
        row_indices = torch.from_numpy(np.concatenate(changed))
        return row_indices, weight[row_indices]

    def mark_all_sent(self, param: int, weight: torch.Tensor) -> None:
        """Records that the worker has the table as it is now. The caller must then make sure of that."""
        if param in self._memory.row_versions:
            self._sent_version_by_table[param] = self._last_applied_step(), self._memory.num_checkpoint_loads[0]
        else:
            self._sent_values_by_table[param] = weight.clone()

    def _last_applied_step(self) -> int:
        """Returns the number of the last optimizer step that was applied to all parameters."""
        memory = self._memory
        spec = self._spec
        if spec.num_async_shards:
            return min(memory.last_applied_entry)
        server_steps = memory.last_applied_step[spec.max_workers :][: memory.last_server_group[0]]
        return min(server_steps, default=0)

    def _diff_with_last_sent(
        self, param: int, weight: torch.Tensor, ranges: Sequence[tuple[int, int]]
    ) -> tuple[torch.Tensor, torch.Tensor]:
        last_sent = self._sent_values_by_table.get(param)
        if last_sent is None:
            self._sent_values_by_table[param] = weight.clone()
            row_indices = torch.cat([torch.arange(first, end, device="cpu") for first, end in ranges])
            return row_indices, self._sent_values_by_table[param][row_indices]
        changed = [weight[first:end].ne(last_sent[first:end]).any(1).nonzero()[:, 0] + first for first, end in ranges]
        row_indices = torch.cat(changed)
        rows = weight[row_indices]
        last_sent[row_indices] = rows
        return row_indices, rows
