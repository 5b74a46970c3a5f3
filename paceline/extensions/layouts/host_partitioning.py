"""Divides a model's layers among hosts by their memory and speed, and tells if the model does not fit."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from paceline.errors import ConfigError, format_warning
from paceline.extensions.layouts.layer_partitioning import partition_layers

_MEMORY_FRACTIONS = (0.7, 0.8, 0.85, 0.9, 0.95, 1.0)  # a host fills the first of these that the model allows
_ESTIMATE_TOLERANCE = 1.1
# Smaller differences of speed count as noise, since another division changes dropout's random numbers.
_MIN_SPEED_RATIO = 1.5


class StageResources(msgspec.Struct, frozen=True):
    """What a worker or stage has for its layers. ``free_bytes``: beyond its program. ``trained_copies``: how often it
    holds a trained parameter's bytes, as values, gradients and the optimizer's state."""

    host_name: str
    host_id: str
    free_bytes: int
    trained_copies: int
    flops_per_s: float = 1.0
    swap_bytes: int = 0


class LayerMemory(NamedTuple):
    frozen_bytes: int
    trained_bytes: int
    activation_bytes: int  # saved for the backward pass
    temporary_bytes: int = 0  # needed only while this layer is computed or updated

    def held_bytes(self, stage: StageResources) -> int:
        return self.frozen_bytes + stage.trained_copies * self.trained_bytes + self.activation_bytes


def merge_workers(resources_by_worker: Sequence[Sequence[StageResources]]) -> list[StageResources]:
    """Returns what each stage has in all workers, which must divide their layers alike. Processes share their host."""
    num_processes = Counter(stage.host_id for stages in resources_by_worker for stage in stages)
    merged = []
    for replicas in zip(*resources_by_worker, strict=True):
        shares = [replace(each, free_bytes=each.free_bytes // num_processes[each.host_id]) for each in replicas]
        smallest = min(shares, key=lambda each: each.free_bytes / each.trained_copies)
        merged.append(replace(smallest, flops_per_s=min(each.flops_per_s for each in shares)))
    return merged


@dataclass(frozen=True)
class HostPartitioner:
    """``stages``: the worker first. ``rest``: all of the model outside ``layers``, which stays in the worker."""

    stages: Sequence[StageResources]
    layers: Sequence[LayerMemory]
    rest: LayerMemory

    def partition(self, layer_flops: Sequence[int]) -> list[int]:
        """Returns the bounds of ``partition_layers``: the fastest that leave each host some memory to spare."""
        fastest = max(stage.flops_per_s for stage in self.stages)
        speeds = [stage.flops_per_s / fastest for stage in self.stages]
        if min(speeds) > 1 / _MIN_SPEED_RATIO:
            speeds = []
        sizes = [[layer.held_bytes(stage) for layer in self.layers] for stage in self.stages]
        for fraction in _MEMORY_FRACTIONS:
            limits = [fraction * stage.free_bytes for stage in self.stages]
            room = [limit - self._fixed_bytes(index) for index, limit in enumerate(limits)]
            bounds = partition_layers(layer_flops, len(self.stages), sizes, room, speeds)
            if all(needed <= limit for needed, limit in zip(self.needed_bytes(bounds), limits, strict=True)):
                break
        return bounds

    def needed_bytes(self, bounds: Sequence[int]) -> list[int]:
        return [
            self._fixed_bytes(index) + sum(layer.held_bytes(self.stages[index]) for layer in self.layers[start:stop])
            for index, (start, stop) in enumerate(pairwise(bounds))
        ]

    def _fixed_bytes(self, stage_index: int) -> int:
        temporary_bytes = max(layer.temporary_bytes for layer in self.layers)
        if stage_index:
            return temporary_bytes
        return self.rest.held_bytes(self.stages[0]) + max(temporary_bytes, self.rest.temporary_bytes)

    def check_fit(self, bounds: Sequence[int], *, has_training_batch: bool = True) -> str:
        """Returns a line with each host's need, or a warning if memory is short. Raises ConfigError if a host would
        run out of it even with its swap space. An evaluation's batch may be larger than those of the training."""
        needs = [*zip(self.needed_bytes(bounds), self.stages, strict=True)]
        text = ", ".join(
            f"{stage.host_name} {size / 1e6:,.0f} of {stage.free_bytes / 1e6:,.0f}" for size, stage in needs
        )
        text = f"MB needed of those that are free: {text}"
        if all(size <= stage.free_bytes for size, stage in needs):
            return text
        fix = "add a machine, or use smaller batches, gradient checkpointing, LoRA or bfloat16"
        for index, (size, stage) in enumerate(needs):
            layers = [*self.layers[bounds[index] : bounds[index + 1]], *[self.rest] * (not index)]
            avoidable = sum(layer.frozen_bytes for layer in layers)  # in files, which the kernel can read again
            if not has_training_batch:
                avoidable += sum(each.activation_bytes for each in layers) + max(
                    each.temporary_bytes for each in layers
                )
            if size - avoidable > _ESTIMATE_TOLERANCE * stage.free_bytes + stage.swap_bytes:
                raise ConfigError("the model does not fit into the memory of these machines", why=text, fix=fix)
        return format_warning("memory is short, so the run may be slow or be killed", why=text, fix=fix)
