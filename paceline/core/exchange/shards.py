"""Creates the shards that this process updates, when they are first needed, and passes new hyper-parameters to them."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.worker_slot import GradientSlot
from paceline.core.params import unsharded_step
from paceline.core.params.chunk import Target
from paceline.core.params.optimizers import Group, clone, decode
from paceline.core.params.shard import Shard
from paceline.core.params.undo import CHUNK_BYTES

S = TypeVar("S", bound=GradientSlot)
VOID = -1.0  # weight of a gradient that must not be applied, since it has NaN or infinite values


class Shards:
    """This process's shards of one optimizer's parameters. ``source``: attributes of the user's optimizer; empty in a
    parameter server, which gets them from the spec."""

    def __init__(
        self, spec: OptimizerSpec, memory: OptimizerMemory, optimizer_class: type, source: Mapping[str, Any]
    ) -> None:
        self._spec, self._memory = spec, memory
        if not source and spec.attributes:
            (source,) = decode(spec.attributes)
        make = unsharded_step.clone if spec.together else clone
        self._target = Target(
            spec.table,
            memory.params,
            memory.state,
            lambda groups: make(source, optimizer_class, groups),
            decode(spec.settings),
            whole=spec.whole,
            stamps=memory.stamps,
        )
        self._all = bytes([1]) * len(spec.table.entries)
        self._shards: dict[tuple[int, int], Shard] = {}
        self._settings: dict[int, tuple[int, list[Group]]] = {}  # rank -> version, hyper-parameters
        self._has: dict[Shard, list[Group]] = {}

    def get(self, part: int, parts: int) -> Shard:
        """Returns shard ``part`` of parameters that are divided into ``parts`` shards."""
        shard = self._shards.get((part, parts))
        if shard is None:
            pieces = self._spec.cut(parts)[part]
            if self._spec.together:  # puts dense parameters next to each other, so one optimizer call updates all
                entries = self._spec.table.entries
                pieces = tuple(sorted(pieces, key=lambda piece: entries[piece.param].row > 0))
            max_bytes = sys.maxsize if self._spec.together else CHUNK_BYTES
            shard = self._shards[part, parts] = Shard(self._target, pieces, max_bytes)
        return shard

    def new_settings(self, shard: Shard, worker: int) -> list[Group] | None:
        """Returns the hyper-parameters that ``worker`` has published, or None if the shard has them already."""
        slot = self._memory.slots[worker]
        version = slot.settings_version
        known = self._settings.get(worker)
        if known is None or known[0] != version:
            known = self._settings[worker] = version, decode(slot.settings)
        groups = known[1]
        had = self._has.get(shard)
        if had is groups or had == groups:
            return None
        self._has[shard] = groups
        return groups

    def weighted(self, slots: Sequence[S], weights: Sequence[float]) -> tuple[list[S], list[float]]:
        """Returns the gradient buffers that count in the average, and their weights; empty if none is finite."""
        shares = [(slot, share) for slot, share in zip(slots, counting(weights), strict=True) if share is not None]
        return [slot for slot, _ in shares], [share for _, share in shares]

    def union(self, masks: Sequence[memoryview[int]]) -> bytes | None:
        """Returns the element-wise OR of masks with a byte for each parameter, or None if the masks have only ones."""
        if all(mask == self._all for mask in masks):
            return None
        return bytes(max(column) for column in zip(*masks, strict=True))


def counting(weights: Sequence[float]) -> list[float | None]:
    """Returns each gradient's weight in the average; None for a gradient that is not applied."""
    if any(weight > 0 for weight in weights):
        return [weight if weight > 0 else None for weight in weights]
    return [1.0 if weight >= 0 else None for weight in weights]  # no weight is above 0: average equally
