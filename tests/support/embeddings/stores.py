"""Seeded gradients for tests of ``RowStore``, and ways to compare stores."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, optim

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.extensions.embeddings.memory_budget import MemoryBudget
from paceline.extensions.embeddings.row_files import RowDirectory
from paceline.extensions.embeddings.row_gradient import RowGradient
from paceline.extensions.embeddings.row_records import decode_records
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.row_store import RowStore, take_snapshots
from paceline.extensions.embeddings.row_updates import RowOptimizerSpec
from paceline.extensions.embeddings.table_spec import TableSpec, ids_to_servers

SPEC = TableSpec(5, "float32", seed=7, init_scale=0.05)
ADAGRAD = RowOptimizerSpec(optim.Adagrad, {"lr": 0.1, "initial_accumulator_value": 0.1})
SPARSE_ADAM = RowOptimizerSpec(optim.SparseAdam, {"lr": 0.01})
_RANDOM = np.random.default_rng(0).integers(-(2**63), 2**63 - 1, 20_000)
ID_POOL = torch.cat([torch.tensor([0, -1, -(2**63), 2**63 - 1]), torch.from_numpy(_RANDOM)])


class OneTable:
    """A store with one table, whose ids are tensors. ``memory_bytes``: its limit."""

    def __init__(self, spec: TableSpec, directory: Path | None = None, memory_bytes: int = 2**40) -> None:
        if directory is not None:
            directory.mkdir(exist_ok=True)
        self.store = RowStore([spec], RowDirectory(directory), MemoryBudget(memory_bytes))

    def __len__(self) -> int:
        return len(self.store)

    @property
    def spec(self) -> TableSpec:
        return self.store.metadata(0).spec

    @property
    def steps(self) -> tuple[int, int]:
        """The caller's number of the last step, and the table's number of steps."""
        return self.store.last_applied_step, self.store.metadata(0).num_steps

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        values, is_missing = self.store.read(np.zeros(len(ids), np.uint8), ids.contiguous().numpy())
        return values, torch.from_numpy(is_missing)

    def apply_step(self, step: int, gradient: RowGradient, optimizer: RowOptimizerSpec) -> None:
        self.store.apply_step(step, gradient, {0: optimizer})

    def snapshot(self) -> RowSnapshot:
        return take_snapshots([self.store], [0])[0]

    def restore(self, head: bytes, records: Any) -> None:
        self.store.restore(0, head, records)


def random_gradient(ids: Tensor, spec: TableSpec = SPEC, seed: int = 0) -> RowGradient:
    """Returns a random gradient of these ids, which may occur several times."""
    used, counts = ids.unique(return_counts=True)
    values = torch.from_numpy(np.random.default_rng(seed).standard_normal((len(used), spec.embedding_dim)))
    return gradient_of_one_table(used.numpy(), counts.numpy(), values.to(DTYPES_BY_NAME[spec.dtype]))


def random_ids(number: int, size: int = 200, pool: int = 500) -> Tensor:
    return ID_POOL[np.random.default_rng(number).integers(pool, size=size)]


def train(
    stores: Sequence[OneTable], numbers: Sequence[int], optimizer: RowOptimizerSpec = ADAGRAD, **how: int
) -> None:
    """Steps each store with the ids that it owns. As in a lookup, only admitted ids have a gradient."""
    for step in numbers:
        gradient = random_gradient(random_ids(step, **how), stores[0].spec, step)
        for server, store in enumerate(stores):
            owned = np.flatnonzero(ids_to_servers(gradient.ids, len(stores)) == server)
            is_rare = store.read(torch.from_numpy(gradient.ids[owned]))[1].numpy() & (
                store.spec.admission_threshold > 1
            )
            order, values = np.concatenate([owned[~is_rare], owned[is_rare]]), gradient.values[owned[~is_rare]]
            store.apply_step(
                step, gradient_of_one_table(gradient.ids[order], gradient.counts[order], values), optimizer
            )


def snapshot_records(snapshot: RowSnapshot) -> tuple[bytes, Any]:
    return snapshot.encoded_metadata, snapshot.read_next_records(snapshot.num_rows)


def live_row_bytes(*stores: OneTable) -> dict[str, bytes]:
    """Returns the bits of all live rows, sorted by id, without the times."""
    parts = [decode_records(*snapshot_records(store.snapshot())) for store in stores]
    columns = {name: torch.cat([part[name] for part in parts]) for name in parts[0] if name != "last_time"}
    order = columns["ids"].argsort()
    return {name: values[order].view(torch.uint8).numpy().tobytes() for name, values in columns.items()}


def restore_stores(old: Sequence[OneTable], new: Sequence[OneTable]) -> Sequence[OneTable]:
    for head, records in [snapshot_records(store.snapshot()) for store in old]:
        owner = ids_to_servers(records.view(np.int64)[:, 0], len(new))
        for server, store in enumerate(new):
            store.restore(head, records[:0])
            for piece in np.array_split(records[owner == server], 2):
                store.restore(head, piece)
    return new


def gradient_of_one_table(ids: np.ndarray, counts: np.ndarray, values: torch.Tensor) -> RowGradient:
    return RowGradient(np.zeros(len(ids), np.uint8), ids, counts, values)
