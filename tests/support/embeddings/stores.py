"""Seeded gradients for tests of ``RowStore``, and ways to compare stores."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, optim

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.extensions.embeddings.row_store import (
    RowGradient,
    RowOptimizerSpec,
    RowSnapshot,
    RowStore,
    decode_records,
)
from paceline.extensions.embeddings.table_spec import TableSpec, ids_to_servers

SPEC = TableSpec(5, "float32", seed=7, init_scale=0.05)
ADAGRAD = RowOptimizerSpec(optim.Adagrad, {"lr": 0.1, "initial_accumulator_value": 0.1})
SPARSE_ADAM = RowOptimizerSpec(optim.SparseAdam, {"lr": 0.01})
_RANDOM = np.random.default_rng(0).integers(-(2**63), 2**63 - 1, 20_000)
ID_POOL = torch.cat([torch.tensor([0, -1, -(2**63), 2**63 - 1]), torch.from_numpy(_RANDOM)])


def random_gradient(ids: Tensor, spec: TableSpec = SPEC, seed: int = 0) -> RowGradient:
    """Returns a random gradient of these ids, which may occur several times."""
    used, counts = ids.unique(return_counts=True)
    values = torch.from_numpy(np.random.default_rng(seed).standard_normal((len(used), spec.embedding_dim)))
    return RowGradient(used, values.to(DTYPES_BY_NAME[spec.dtype]), used, counts)


def random_ids(number: int, size: int = 200, pool: int = 500) -> Tensor:
    return ID_POOL[np.random.default_rng(number).integers(pool, size=size)]


def train(
    stores: Sequence[RowStore], numbers: Sequence[int], optimizer: RowOptimizerSpec = ADAGRAD, **how: int
) -> None:
    """Steps each store with the ids that it owns. As in a lookup, only admitted ids have a gradient."""
    for step in numbers:
        gradient = random_gradient(random_ids(step, **how), stores[0].spec, step)
        for server, store in enumerate(stores):
            is_owned = torch.from_numpy(ids_to_servers(gradient.lookup_ids.numpy(), len(stores)) == server)
            used, values, is_rare = (
                gradient.lookup_ids[is_owned],
                gradient.values[is_owned],
                store.read(gradient.lookup_ids[is_owned])[1],
            )
            admitted = slice(None) if is_rare is None else ~is_rare
            store.apply_step(
                step, RowGradient(used[admitted], values[admitted], used, gradient.lookup_counts[is_owned]), optimizer
            )


def snapshot_records(snapshot: RowSnapshot) -> tuple[bytes, Any]:
    return snapshot.encoded_metadata, snapshot.read_next_records(snapshot.num_rows)


def live_row_bytes(*stores: RowStore) -> dict[str, bytes]:
    """Returns the bits of all live rows, sorted by id, without the times."""
    parts = [decode_records(*snapshot_records(store.snapshot())) for store in stores]
    columns = {name: torch.cat([part[name] for part in parts]) for name in parts[0] if name != "last_time"}
    order = columns["ids"].argsort()
    return {name: values[order].view(torch.uint8).numpy().tobytes() for name, values in columns.items()}


def restore_stores(old: Sequence[RowStore], new: Sequence[RowStore]) -> Sequence[RowStore]:
    for head, records in [snapshot_records(store.snapshot()) for store in old]:
        owner = ids_to_servers(records.view(np.int64)[:, 0], len(new))
        for server, store in enumerate(new):
            store.restore(head, records[:0])
            for piece in np.array_split(records[owner == server], 2):
                store.restore(head, piece)
    return new
