"""Seeded gradients for tests of ``RowStore``, and ways to compare stores."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, optim

from paceline.core.params.flat_layout import DTYPES
from paceline.extensions.embeddings.row_store import RowGradient, RowOptimizer, RowSnapshot, RowStore, decode_records
from paceline.extensions.embeddings.table_spec import TableSpec, owners

SPEC = TableSpec(5, "float32", seed=7, scale=0.05)
ADAGRAD = RowOptimizer(optim.Adagrad, {"lr": 0.1, "initial_accumulator_value": 0.1})
SPARSE_ADAM = RowOptimizer(optim.SparseAdam, {"lr": 0.01})
_RANDOM = np.random.default_rng(0).integers(-(2**63), 2**63 - 1, 20_000)
POOL = torch.cat([torch.tensor([0, -1, -(2**63), 2**63 - 1]), torch.from_numpy(_RANDOM)])


def gradient_of(ids: Tensor, spec: TableSpec = SPEC, seed: int = 0) -> RowGradient:
    """Returns a random gradient of these ids, which may occur several times."""
    used, counts = ids.unique(return_counts=True)
    values = torch.from_numpy(np.random.default_rng(seed).standard_normal((len(used), spec.width)))
    return RowGradient(used, values.to(DTYPES[spec.dtype]), used, counts)


def batch(number: int, size: int = 200, pool: int = 500) -> Tensor:
    return POOL[np.random.default_rng(number).integers(pool, size=size)]


def train(stores: Sequence[RowStore], numbers: Sequence[int], optimizer: RowOptimizer = ADAGRAD, **how: int) -> None:
    """Steps each store with the ids that it owns. As in a lookup, only admitted ids have a gradient."""
    for number in numbers:
        whole = gradient_of(batch(number, **how), stores[0].spec, number)
        for place, store in enumerate(stores):
            own = torch.from_numpy(owners(whole.used.numpy(), len(stores)) == place)
            used, values, is_rare = whole.used[own], whole.values[own], store.read(whole.used[own])[1]
            admitted = slice(None) if is_rare is None else ~is_rare
            store.step(number, RowGradient(used[admitted], values[admitted], used, whole.counts[own]), optimizer)


def saved(snapshot: RowSnapshot) -> tuple[bytes, Any]:
    return snapshot.head, snapshot.take(snapshot.rows)


def contents(*stores: RowStore) -> dict[str, bytes]:
    """Returns the bits of all live rows, sorted by id, without the times."""
    parts = [decode_records(*saved(store.snapshot())) for store in stores]
    columns = {name: torch.cat([part[name] for part in parts]) for name in parts[0] if name != "last_time"}
    order = columns["ids"].argsort()
    return {name: values[order].view(torch.uint8).numpy().tobytes() for name, values in columns.items()}


def restored(old: Sequence[RowStore], new: Sequence[RowStore]) -> Sequence[RowStore]:
    for head, records in [saved(store.snapshot()) for store in old]:
        owner = owners(records.view(np.int64)[:, 0], len(new))
        for place, store in enumerate(new):
            store.restore(head, records[:0])
            for piece in np.array_split(records[owner == place], 2):
                store.restore(head, piece)
    return new
