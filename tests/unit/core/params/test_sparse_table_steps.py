"""Tables with sparse rows, stepped share by share: consecutive blocks of a table are one chunk, and no bit tells."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import optim

from paceline.core.params import compiled, optimizer_probe, optimizers, sparse_gradients
from paceline.core.params.dense_chunk import OptimizerStepTarget
from paceline.core.params.flat_layout import build_layout
from paceline.core.params.optimizer_state import OptimizerStateLayout, SharedOptimizerState
from paceline.core.params.param_shard import ParamShard
from paceline.core.params.undo_buffer import UndoBuffer, backup_size_bytes, split_into_chunks
from paceline.protocol.partition import group_into_shards, split_into_blocks
from tests.support.params.kills import DyingUndo, KilledError, make_undo_area
from tests.support.params.shards import PushedGradient, assert_same_state

OPTIMIZERS: dict[str, Callable[[Any], optim.Optimizer]] = {
    "sgd": lambda p: optim.SGD(p, lr=0.1),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.1),
    "sparse adam": lambda p: optim.SparseAdam(p, lr=0.1),
}
KINDS = [("sgd", True), *((name, False) for name in OPTIMIZERS)]  # only plain SGD takes rows with their duplicates
WORKERS, MAX_BYTES = 2, 8192


class TableHarness:
    """One table and its state, in a grid for ``parts``; between two dense parameters where the optimizer takes such."""

    def __init__(self, name: str, size: int, row: int, parts: int) -> None:
        generator = torch.Generator().manual_seed(0)
        shapes = [(size, row)] if name == "sparse adam" else [(70,), (size, row), (130,)]
        parameters = [torch.nn.Parameter(torch.randn(shape, generator=generator)) for shape in shapes]
        optimizer = OPTIMIZERS[name](parameters)
        named = [(f"p{i}", 0, p.detach()) for i, p in enumerate(parameters)]
        self.param = next(i for i, shape in enumerate(shapes) if len(shape) == 2)
        self.table = build_layout(named, {id(named[self.param][2])})
        entries = self.table.entries
        groups = optimizers.decode_hyperparameters(
            optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer))
        )

        def make(asked: list[dict[str, Any]]) -> optim.Optimizer:
            return optimizers.clone_optimizer(vars(optimizer), type(optimizer), asked)

        own = [optimizer.state.get(p) or {} for p in parameters]
        items = optimizer_probe.describe_optimizer_state(self.table, groups, make, own, elementwise=True)
        sizes, grains = [entry.numel for entry in entries], [entry.split_alignment for entry in entries]
        self.blocks = split_into_blocks(sizes, parts, max_block_size=64, alignments=grains, sparse_params={self.param})
        self.plan = OptimizerStateLayout(self.table, items, self.blocks)
        memory = torch.zeros(self.plan.size_bytes, dtype=torch.uint8)
        self.state = SharedOptimizerState(
            self.table, self.plan, lambda dtype, at, n: memory[at : at + n * dtype.itemsize].view(dtype)
        )
        for number, state in enumerate(own):
            if state:
                self.state.write_param_state(number, dict(state))
        self.vectors = {vector: torch.zeros(n) for vector, n in self.table.vector_sizes.items()}
        for entry, parameter in zip(entries, parameters, strict=True):
            self.table.param_view(entry, self.vectors[entry.vector_name]).copy_(parameter.detach())
        self.areas = [make_undo_area(backup_size_bytes(self.table, self.plan, MAX_BYTES)) for _ in range(parts)]
        self._target = OptimizerStepTarget(self.table, self.vectors, self.state, make, groups, keeps_param_shapes=False)

    def undo(self, share: int) -> UndoBuffer:
        return UndoBuffer(*self.areas[share])

    def step(
        self, number: int, given: Sequence[PushedGradient], undo: UndoBuffer | None, share: int = 0, shares: int = 1
    ) -> None:
        """A process that has never stepped this share does."""
        shard = ParamShard(self._target, group_into_shards(self.blocks, shares)[share], MAX_BYTES)
        shard.reload_state()
        shard.set_gradient_average(given, [1.0, 2.0])
        shard.update_shard(None, None, undo=undo, step=number)

    def make_gradients(self, number: int, num_lookups: int, *, raw: bool) -> list[PushedGradient]:
        """What workers bring to this step: rows of which some are brought twice by one, and some by all."""
        entry, pushed = self.table.entries[self.param], []
        for worker in range(WORKERS):
            generator = torch.Generator().manual_seed(10 * number + worker)
            vectors = {vector: torch.randn(n, generator=generator) for vector, n in self.table.vector_sizes.items()}
            indices = torch.randint(0, entry.num_sparse_rows // 2, (num_lookups,), generator=generator) * 2
            values = torch.randn(num_lookups, entry.sparse_row_length, generator=generator)
            gradient = torch.sparse_coo_tensor(indices[None], values, entry.shape)
            area = torch.zeros(entry.num_sparse_rows + 1, dtype=torch.int64)
            sparse_gradients.write_sparse_gradient(area, vectors[entry.vector_name], gradient, allow_duplicates=raw)
            pushed.append(PushedGradient(vectors, {self.param: area}))
        return pushed


def assert_same(actual: TableHarness, other: TableHarness) -> None:
    for vector, values in actual.vectors.items():
        assert torch.equal(values, other.vectors[vector])
    params = range(len(actual.table.entries))
    assert_same_state([actual.state.param_state(p) for p in params], [other.state.param_state(p) for p in params])


@pytest.mark.sampled
@pytest.mark.parametrize(("name", "raw"), KINDS)
@pytest.mark.parametrize("saves", [True, False])
@pytest.mark.parametrize("size", [4001, 500])
def test_merged_blocks_step_bitwise_identically(
    name: str, raw: bool, saves: bool, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The oracle steps every block by itself, plain SGD with torch only. Of the larger table rows are fetched into the
    cache, and there are more in a step than fit into an undo area; in one of the smaller there may be more than a block
    has."""
    row, parts = (80, 8) if size > 1000 else (3, 5)
    shares_of = (1, 2, parts, 1)  # from one step to the next others contribute
    cut, expected = TableHarness(name, size, row, parts), TableHarness(name, size, row, parts)
    assert sum(block.param_index == cut.param for block in cut.blocks) > 1
    for number, shares in enumerate(shares_of, 1):
        given = cut.make_gradients(number, size // 3, raw=raw)
        for share in range(shares):
            cut.step(number, given, cut.undo(share) if saves else None, share, shares)
        for place, block in enumerate(expected.blocks):
            shard = ParamShard(expected._target, [block], MAX_BYTES)
            shard.reload_state()
            shard.set_gradient_average(given, [1.0, 2.0])
            with monkeypatch.context() as plain:
                if name == "sgd":  # of others what is compiled rounds better
                    plain.setattr(compiled, "c_library", None)
                shard.update_shard(None, None, undo=expected.undo(0) if saves else None, step=number * 1000 + place)
    assert_same(cut, expected)
    for block in cut.blocks:  # of every block by itself: how often it was stepped
        actual, other = (
            cut.state.block_state(block, keep_shapes=False),
            expected.state.block_state(block, keep_shapes=False),
        )
        assert actual.get("step") == other.get("step") == (None if name == "sgd" else len(shares_of))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize(("name", "raw"), KINDS)
def test_interrupted_sparse_step_is_resumed(name: str, raw: bool, parts: int) -> None:
    """A table of which no step's rows fit into the undo area at once: counts go up once a step all the same, in each of
    the blocks that are stepped as one."""
    died_in, steps = 2, 3

    def play(death: int | None) -> tuple[TableHarness, bool]:
        tables, died = TableHarness(name, 4000, 4, parts), False
        for number in range(1, steps + 1):
            given = tables.make_gradients(number, 1500, raw=raw)
            if number == died_in and death:
                try:
                    tables.step(number, given, DyingUndo(*tables.areas[0], death))
                except KilledError:
                    died = True
            tables.step(number, given, tables.undo(0))
        return tables, died

    expected, _ = play(None)
    moment = 1
    while True:
        tables, died = play(moment)
        assert_same(tables, expected)
        for block in tables.blocks:
            assert tables.state.block_state(block, keep_shapes=False).get("step", steps) == steps
        if not died:
            break
        moment += 1
    assert moment > 8  # more than two chunks of rows


def test_table_blocks_form_one_chunk() -> None:
    tables = TableHarness("adagrad", 4000, 4, 3)
    cut = split_into_chunks(tables.blocks, tables.table, tables.plan, MAX_BYTES)
    assert [block for one in cut for block in one] == list(tables.blocks)
    by_rows = [one for one in cut if any(block.param_index == tables.param for block in one)]
    assert [[block.param_index for block in one] for one in by_rows] == [[tables.param] * 3]
