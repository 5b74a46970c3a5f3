"""The click model of ``benchmarks.rows``, the ways of training it, and the life of one of their processes.

python -m benchmarks.row_trainings WAY ROWS TABLES WIDTH RANK SOCKET
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import astuple, dataclass
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn, optim
from torch.distributed import rpc
from torch.utils.data import DataLoader

import paceline
from benchmarks import servers
from benchmarks.rivals import Way
from benchmarks.slices import die_with_the_benchmark, listen
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_store import RowGradient, RowOptimizerSpec, RowStore
from paceline.extensions.embeddings.table_spec import Array

SAMPLES, IDS = 512, 26  # samples of a batch, ids of a sample
_RATE, _EPOCH_BATCHES = 0.05, 100_000
_ODD = 0x2545F4914F6CDD1D  # a row's id is its number times this, modulo 2^64
Batch = tuple[Tensor, Tensor]  # ids [tables, samples, ids of a sample in each table], and whether it was clicked

WAYS = {
    way.name: way
    for way in (
        Way("torch", "nn.Embedding, one process", "apart", workers=1, keeps=True),
        Way("rpc", "nn.Embedding on torch.distributed.rpc", "rpc", pace="async", keeps=True),
        Way("sparse", "nn.Embedding, paceline sync", "paceline"),
        Way("alone", "paceline.Embedding, one process", "apart", workers=1, keeps=True),
        Way("sync", "paceline.Embedding, embedding server, sync", "paceline"),
        Way("async", "the same, async", "paceline", pace="async"),
        Way("late", "sync, without early rows", "paceline"),
        Way("saving", "sync, a checkpoint every second", "paceline"),
    )
}
SIZED = ("torch", "rpc", "sparse")  # the ways with ``nn.Embedding(sparse=True)``


@dataclass(frozen=True)
class ClickData:
    """``rows``: of all tables together. Row k is looked up with a probability of about 1 / k: Zipf's law."""

    rows: int
    tables: int
    width: int

    @property
    def table_rows(self) -> int:
        return self.rows // self.tables

    def batch(self, number: int, factor: int = 1) -> Batch:
        random = np.random.default_rng(number)
        ids = np.exp(random.random((self.tables, SAMPLES, IDS // self.tables)) * np.log(self.table_rows)).astype(int)
        return torch.from_numpy(ids * factor), torch.from_numpy(ids[0, :, 0] % 2).float()

    def rows_of_batch(self) -> float:
        """Returns the mean number of distinct rows in a batch."""
        return sum(len(ids.unique()) for number in range(20) for ids in self.batch(number)[0]) / 20

    def loader(self, factor: int, batches: int = _EPOCH_BATCHES, first: int = 0) -> DataLoader[Any]:
        numbers: Any = range(first, first + batches)
        return DataLoader(numbers, collate_fn=lambda indices: self.batch(indices[0], factor))


class Clicks(nn.Module):
    def __init__(self, tables: Iterable[nn.Module], width: int) -> None:
        super().__init__()
        self.tables = nn.ModuleList(tables)
        self.top = nn.Sequential(nn.Linear(IDS * width, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, ids: Tensor) -> Any:
        return self.score([table(table_ids) for table, table_ids in zip(self.tables, ids, strict=True)])

    def score(self, vectors: list[Tensor]) -> Any:
        return self.top(torch.cat(vectors, 1).flatten(1)).squeeze(1)


def train_step(model: nn.Module, optimizer: optim.Optimizer, batch: Batch) -> None:
    optimizer.zero_grad()
    nn.functional.binary_cross_entropy_with_logits(model(batch[0]), batch[1]).backward()
    optimizer.step()


def wrap_filled(run: Any, data: ClickData, batches: int = _EPOCH_BATCHES) -> Any:
    """Returns model, optimizer and loader of a run. A new run fills its embedding servers as from a checkpoint."""
    model, optimizer = _model("sync", data)
    for table in model.tables:
        rows, store = table.window.row_source, RowStore(table.window.row_source.spec)
        none = torch.empty(0, dtype=torch.int64)
        store.apply_step(
            1, RowGradient(none, torch.empty(0, data.width), none, none), RowOptimizerSpec(optim.Adagrad, {})
        )
        rows.iter_partitions = partial(iter, [(store.snapshot().encoded_metadata, _records(store, data))])
    return *run.wrap(model, optimizer), run.wrap(data.loader(_ODD, batches), count=lambda _: SAMPLES)


def _records(store: RowStore, data: ClickData) -> Iterator[Array]:
    """Yields all records, the most frequent first. Training creates them in roughly this order."""
    for start in range(0, data.table_rows, count := rows_per_chunk(store.table.metadata.record_layout.record_bytes)):
        yield store.build_initial_records(np.arange(start, min(start + count, data.table_rows)) * _ODD)


def _model(way: str, data: ClickData) -> tuple[Any, optim.Optimizer]:
    torch.manual_seed(0)
    tables = (_sized(data) if way in SIZED else paceline.Embedding(data.width) for _ in range(data.tables))
    model = Clicks(tables, data.width)
    return model, optim.Adagrad(model.parameters(), lr=_RATE)


def _sized(data: ClickData) -> nn.Embedding:
    weight = torch.full((data.table_rows, data.width), 0.01)  # random values would take most of the time
    return nn.Embedding(data.table_rows, data.width, sparse=True, _weight=weight)


def _answer(step: Callable[[Batch], None], loader: Iterable[Batch], path: str) -> None:
    batches = chain.from_iterable(repeat(loader))
    listen(lambda: step(next(batches)), 0, path)


def _train_alone(way: str, data: ClickData, path: str) -> None:
    model, optimizer = _model(way, data)
    if way not in SIZED:
        train_step(model, optimizer, data.batch(0, _ODD))  # gives the records the optimizer's columns
        for store in (table.window.row_source.store for table in model.tables):
            for records in _records(store, data):
                store.put_records(records)
    _answer(partial(train_step, model, optimizer), data.loader(1 if way in SIZED else _ODD), path)


def _train_worker(rank: int, way: str, sizes: tuple[int, int, int], path: str) -> None:
    run, data = paceline.init(), ClickData(*sizes)
    if way in SIZED:
        model, optimizer = run.wrap(*_model(way, data))
        loader = run.wrap(data.loader(1), count=lambda _: SAMPLES)
    else:
        model, optimizer, loader = wrap_filled(run, data)
    if way == "late":
        loader._paceline.prefetch_hook = None
    _answer(partial(train_step, model, optimizer), loader, path)


# --- torch.distributed.rpc: one call reads the distinct rows of all tables, and one steps them ---

_tables: list[nn.Embedding] = []
_optimizers: list[optim.Optimizer] = []
_lock = threading.Lock()


def _read(ids: list[Tensor]) -> list[Tensor]:
    return [table.weight.detach().index_select(0, table_ids) for table, table_ids in zip(_tables, ids, strict=True)]


def _step(ids: list[Tensor], gradients: list[Tensor]) -> None:
    with _lock:
        for table, table_ids, values in zip(_tables, ids, gradients, strict=True):
            table.weight.grad = torch.sparse_coo_tensor(table_ids[None], values, table.weight.shape, is_coalesced=True)
        _optimizers[0].step()


def _train_rpc(data: ClickData, rank: int, path: str) -> None:
    """Each worker trains its own dense layers, so this way does less than the others with two workers."""
    workers = WAYS["rpc"].workers
    if rank == workers:
        _tables.extend(_sized(data) for _ in range(data.tables))
        _optimizers.append(optim.Adagrad([table.weight for table in _tables], lr=_RATE))
    servers.connect(rank, workers, path)
    model = Clicks([], data.width)
    optimizer = optim.Adagrad(model.parameters(), lr=_RATE)

    def step(batch: Batch) -> None:
        ids, places = zip(*(table_ids.unique(return_inverse=True) for table_ids in batch[0]), strict=True)
        rows = [table_rows.requires_grad_() for table_rows in rpc.rpc_sync("server", _read, (list(ids),))]
        scores = model.score([nn.functional.embedding(*pair) for pair in zip(places, rows, strict=True)])
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(scores, batch[1]).backward()
        stepped = rpc.rpc_async("server", _step, (list(ids), [table_rows.grad for table_rows in rows]))
        optimizer.step()
        stepped.wait()

    if rank < workers:
        _answer(step, data.loader(1, first=rank * _EPOCH_BATCHES), path)
    servers.end()


def main(way: Way, data: ClickData, rank: int, path: str) -> None:
    die_with_the_benchmark()
    if way.kind == "apart":
        _train_alone(way.name, data, path)
    elif way.kind == "rpc":
        _train_rpc(data, rank, path)
    else:
        os.environ["PACELINE_GROUPS"] = "off"
        paceline.launch(
            _train_worker,
            (way.name, astuple(data), path),
            workers=way.workers,
            pace=way.pace,
            threads=1,
            checkpoint_every="1s" if way.name == "saving" else "never",
            check_first_step="off",  # its copies of the process would answer the benchmark
            run_dir=Path(f"{path}.runs"),
            watch=lambda _: None,
        )


if __name__ == "__main__":
    main(WAYS[sys.argv[1]], ClickData(*map(int, sys.argv[2:5])), int(sys.argv[5]), sys.argv[6])
