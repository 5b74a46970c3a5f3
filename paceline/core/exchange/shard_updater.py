"""Averages gradients and updates parameters: ``ShardUpdater`` in synchronous steps, ``LogApplier`` for other ``--pace``
modes.

In a synchronous step, each worker or parameter server updates one shard of the parameters. The optimizer's state is in
shared memory, so any process can take over a dead process's shard, even in the middle of an update
(core/params/undo.py).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paceline.core.exchange.gradient_push import SourcesOf, each_slot
from paceline.core.exchange.shards import Shards
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.worker_slot import GradientSlot, Slot
from paceline.core.params.shard import Shard
from paceline.core.params.undo import Undo
from paceline.protocol.update_log import STEP, Entry


class ShardUpdater:
    """Updates one process's shard of the parameters in each synchronous step.

    With ``saves``, keeps the old values, so that another process can finish the update if this one dies. ``sources`` is
    a function that returns the gradients to average.
    """

    def __init__(
        self, shards: Shards, memory: OptimizerMemory, *, saves: bool = True, sources: SourcesOf = each_slot
    ) -> None:
        self._shards, self._memory, self._saves, self._sources = shards, memory, saves, sources
        # shard -> (its last synchronous step, number of checkpoints loaded before this step)
        self._last: dict[Shard, tuple[int, int]] = {}

    def update_share(self, number: int, contributors: tuple[int, ...], share: int, shares: int) -> None:
        """Averages the gradients and updates shard ``share`` of ``shares``; resumes if a dead process had begun it."""
        shard = self._shards.get(share, shares)
        loads = self._memory.loads[0]  # number of loaded checkpoints: cannot change during a step
        if self._last.get(shard) != (number - 1, loads):
            shard.forget()
            shard.resume()
        self._last[shard] = number, loads
        undo = self._memory.undo[share] if self._saves else None
        self._take_edits(shard, number, contributors, undo)
        if slots := self._average(shard, number, contributors):
            settings = self._shards.new_settings(shard, contributors[0])
            mask = self._shards.union([slot.mask for slot in slots])
            shard.update_shard(settings, mask, undo=undo, number=number)

    def _average(self, shard: Shard, number: int, contributors: tuple[int, ...]) -> Sequence[GradientSlot]:
        """Averages the workers' gradients of step ``number`` for this shard. Returns the buffers that were used."""
        if self._memory.batch_slots:  # --batches-per-step: all workers have the same clipping factor
            return self._average_batches(shard, number, self._memory.slots[contributors[0]].factor(number))
        slots, weights = self._counted(number, contributors)
        if slots:
            factors = [slot.factor(number) for slot in slots]
            shard.average(*self._sources(slots, weights, factors, self._memory.slots, number))
        return slots

    def _average_batches(self, shard: Shard, number: int, factor: float) -> list[GradientSlot]:
        slots = self._memory.batch_slots[: self._memory.claims.sealed_count]
        slots, weights = self._shards.weighted(slots, [slot.weight(number) for slot in slots])
        if slots:
            shard.average(slots, weights, [factor] * len(slots))
        return slots

    def norm_of_batches(self, number: int, order: float, chosen: bytes) -> float:
        """Returns the norm of the averaged gradient with ``--batches-per-step``, over the ``chosen`` parameters.

        Each worker computes the whole norm alone, so its rounding does not depend on the number of workers.
        """
        shard = self._shards.get(0, 1)
        slots = self._average_batches(shard, number, 1.0)
        if not slots:
            return 0.0
        given = self._shards.union([slot.mask for slot in slots]) or chosen
        total = shard.norm_term(bytes(a & b for a, b in zip(chosen, given, strict=True)), order)
        return total if order == math.inf else float(total ** (1.0 / order))

    def _take_edits(self, shard: Shard, number: int, contributors: tuple[int, ...], undo: Undo | None) -> None:
        """Copies parameters that the script has modified between two steps into the shared parameters.

        All scripts make the same changes, so one worker's values are used. Does nothing if the update of this shard has
        begun already.
        """
        slots = [self._memory.slots[worker] for worker in contributors]
        edits = next((slot.edits for slot in slots if slot.has_edits(number)), None)
        if edits is not None and (undo is None or undo.begin_update(number) == 0):
            shard.set_parameters(edits.mask, edits.values)

    def norm_term(self, number: int, contributors: tuple[int, ...], me: int, order: float) -> float:
        """Returns worker ``me``'s term of the gradient norm: the sum of |g|^order over this worker's shard, or the
        maximum if ``order`` is infinity. Includes all parameters that any worker has chosen."""
        slots, weights = self._counted(number, contributors)
        if not slots:
            return 0.0
        shard = self._shards.get(contributors.index(me), len(contributors))
        shard.average(*self._sources(slots, weights, [1.0] * len(slots), self._memory.slots, number))
        return shard.norm_term(self._shards.union([slot.chosen for slot in slots]), order)

    def _counted(self, number: int, contributors: tuple[int, ...]) -> tuple[list[Slot], list[float]]:
        """Returns the shared gradient buffers of the workers that count in step ``number``, and their weights."""
        slots = [self._memory.slots[worker] for worker in contributors]
        return self._shards.weighted(slots, [slot.weight(number) for slot in slots])


class LogApplier:
    """Applies log entries to any part of the parameters.

    Several gradients in one entry are averaged by samples. For a single stale gradient, the user may ask for a learning
    rate of lr / max(1, staleness) (damping, Zhang et al. 2016), or for g + lambda g^2 (w - w_g), where g was computed
    on the parameters w_g (compensation, Zheng et al. 2017).
    """

    def __init__(self, spec: OptimizerSpec, shards: Shards, memory: OptimizerMemory) -> None:
        self._shards, self._memory, self._spec = shards, memory, spec
        # Shard -> log position of the last checkpoint load for which the shard has reread its optimizer state.
        self._loaded: dict[Shard, int] = {}

    def apply(self, part: int, entry: Entry) -> None:
        """Applies a log entry to ``part`` of the parameters, after all earlier entries."""
        shard = self._shards.get(part, self._spec.parts)
        if entry.kind == STEP:
            self._step(shard, part, entry)
        for worker in {entry.by, *entry.members}:
            shard.copy_to(self._memory.slots[worker].copy)
        self._memory.applied[part] = entry.number

    def _step(self, shard: Shard, part: int, entry: Entry) -> None:
        memory, undo = self._memory, self._memory.undo[part]
        slots = [memory.slots[worker] for worker in entry.members]
        edited = (slot.edits for slot, w in zip(slots, entry.members, strict=True) if slot.has_edits(memory.pushed[w]))
        edits = next(edited, None)
        if edits is not None and not entry.staleness and undo.begin_update(entry.number) == 0:
            # Apply the script's own changes to the parameters, unless they were made to outdated values.
            shard.set_parameters(edits.mask, edits.values)
        weights = [memory.slots[worker].weight(memory.pushed[worker]) for worker in entry.members]
        slots, weights = self._shards.weighted(slots, weights)
        if not slots:
            return
        loaded = memory.log.loaded
        if self._loaded.get(shard, 0) < loaded:
            # Capped at this entry's number, so that a checkpoint load later in the log still causes a reread.
            self._loaded[shard] = min(loaded, entry.number)
            shard.forget()
        shard.resume()
        if self._spec.compensate:
            shard.average_compensated(slots[0], slots[0].copy, self._spec.compensate)
        else:
            shard.average(slots, weights)
        settings = self._shards.new_settings(shard, entry.members[0])
        rate = 1.0 / max(1, entry.staleness) if self._spec.damping else 1.0
        mask = self._shards.union([slot.mask for slot in slots])
        shard.update_shard(settings, mask, rate=rate, undo=undo, number=entry.number)
