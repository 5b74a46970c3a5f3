"""Steps sharded parameters beside torch's optimizers, and compares their state."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import optim

from paceline.core.params import optimizer_probe, optimizers
from paceline.core.params.dense_chunk import OptimizerStepTarget
from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout, build_layout
from paceline.core.params.optimizer_state import OptimizerStateLayout, SharedOptimizerState
from paceline.core.params.param_shard import ParamShard
from paceline.protocol.partition import group_into_shards, split_into_blocks

Vectors = dict[str, torch.Tensor]

OPTIMIZERS: dict[str, Callable[[Any], optim.Optimizer]] = {
    "sgd": lambda p: optim.SGD(p, lr=0.1, weight_decay=0.01),
    "momentum": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, dampening=0.1),
    "fused momentum": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True, fused=True),
    "unfused momentum": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True),
    "adamw": lambda p: optim.AdamW(p, lr=0.01, amsgrad=True),
    "fused adamw": lambda p: optim.AdamW(p, lr=0.01, fused=True),
    "foreach adam": lambda p: optim.Adam(p, lr=0.01, foreach=True),
    "rmsprop": lambda p: optim.RMSprop(p, lr=0.01, momentum=0.5, centered=True),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.1, initial_accumulator_value=0.1),
    "adadelta": lambda p: optim.Adadelta(p),
    "adamax": lambda p: optim.Adamax(p),
    "nadam": lambda p: optim.NAdam(p),
    "radam": lambda p: optim.RAdam(p),
    "asgd": lambda p: optim.ASGD(p, t0=1),
    "rprop": lambda p: optim.Rprop(p),
    "adafactor": lambda p: optim.Adafactor(p),
}
SHAPES: list[tuple[int, ...]] = [(70, 3), (5,), (), (0,), (130,), (64,)]
NO_EMPTY = [(70, 3), (5,), (), (1,), (130,), (64,)]  # torch's Adafactor divides by the number of values


def initial_tensors(name: str, dtype: torch.dtype = torch.float64, seed: int = 0) -> list[torch.Tensor]:
    return tensors(dtype, seed, NO_EMPTY if name == "adafactor" else SHAPES)


class ShardedJob:
    """Sharded parameters and optimizer state in ordinary tensors. The torch ``optimizer`` is also the reference."""

    def __init__(
        self,
        make: Callable[[Any], optim.Optimizer],
        tensors: Sequence[torch.Tensor],
        *,
        cut_into: int = 1,
        block: int = 64,
        chunk_bytes: int = 1500,
    ) -> None:
        self.parameters = [torch.nn.Parameter(tensor.clone()) for tensor in tensors]
        self.optimizer = make(self.parameters)
        kind = type(self.optimizer)
        groups = self.optimizer.param_groups
        index = {id(p): g for g, group in enumerate(groups) for p in group["params"]}
        self.table = build_layout((f"p{i}", index[id(p)], p.detach()) for i, p in enumerate(self.parameters))
        self.whole = not optimizers.is_elementwise(kind)
        self.groups = optimizers.decode_hyperparameters(
            optimizers.encode_hyperparameters(optimizers.get_hyperparameters(self.optimizer))
        )
        self.make = lambda groups_to_clone: optimizers.clone_optimizer(vars(self.optimizer), kind, groups_to_clone)
        items = optimizer_probe.describe_optimizer_state(
            self.table,
            self.groups,
            self.make,
            [self.optimizer.state.get(p) or {} for p in self.parameters],
            elementwise=not self.whole,
        )
        sizes = [entry.numel for entry in self.table.entries]
        self.blocks, self.chunk_bytes = (
            split_into_blocks(sizes, cut_into, max_block_size=block, keep_whole=self.whole),
            chunk_bytes,
        )
        plan = OptimizerStateLayout(self.table, items, self.blocks)
        memory = torch.zeros(max(plan.size_bytes, 1), dtype=torch.uint8)
        self.state = SharedOptimizerState(
            self.table, plan, lambda dtype, at, n: memory[at : at + n * dtype.itemsize].view(dtype)
        )
        self.vectors = flat_vectors(self.table, [p.detach() for p in self.parameters])
        for number, parameter in enumerate(self.parameters):
            param_state = self.optimizer.state.get(parameter)
            if param_state:
                self.state.write_param_state(number, dict(param_state))

    def shards(self, parts: int) -> list[ParamShard]:
        """One a part, with the state as it is."""
        groups = copy.deepcopy(self.groups)
        target = OptimizerStepTarget(
            self.table, self.vectors, self.state, self.make, groups, keeps_param_shapes=self.whole
        )
        made = [ParamShard(target, share, self.chunk_bytes) for share in group_into_shards(self.blocks, parts)]
        for shard in made:
            shard.reload_state()
        return made

    def values(self) -> list[torch.Tensor]:
        return [self.table.param_view(entry, self.vectors[entry.dtype]).clone() for entry in self.table.entries]


def flat_vectors(table: FlatLayout, tensors: Sequence[torch.Tensor]) -> Vectors:
    """Flat vectors, by dtype, that hold these tensors."""
    vectors = {dtype: torch.zeros(size, dtype=DTYPES_BY_NAME[dtype]) for dtype, size in table.vector_sizes.items()}
    for entry, tensor in zip(table.entries, tensors, strict=True):
        table.param_view(entry, vectors[entry.dtype]).copy_(tensor)
    return vectors


def tensors(
    dtype: torch.dtype = torch.float64, seed: int = 0, shapes: Sequence[tuple[int, ...]] = SHAPES
) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(shape, generator=generator, dtype=dtype) for shape in shapes]


@dataclass
class PushedGradient:
    """What a worker has pushed."""

    gradient: Vectors
    sparse_indices: dict[int, torch.Tensor] = field(default_factory=dict)


def assert_same_bits(actual: Sequence[torch.Tensor], expected: Sequence[torch.Tensor]) -> None:
    for number, (a, b) in enumerate(zip(actual, expected, strict=True)):
        assert torch.equal(a, b), f"parameter {number} differs"


def all_state(job: ShardedJob) -> list[dict[str, Any]]:
    return [copy.deepcopy(job.state.param_state(param)) for param in range(len(job.parameters))]


def assert_same_state(actual: list[dict[str, Any]], expected: list[dict[str, Any]]) -> None:
    for a, b in zip(actual, expected, strict=True):
        assert a.keys() == b.keys()
        for key in a:
            assert torch.equal(torch.as_tensor(a[key]), torch.as_tensor(b[key])), key
