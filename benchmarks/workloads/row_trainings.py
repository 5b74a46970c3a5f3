"""The ways in which ``benchmarks.rows`` trains DeepFM, and the life of one of their processes.

python -m benchmarks.workloads.row_trainings WAY ROWS TABLES WIDTH MODULUS SAMPLES MEMORY_MB SOCKET

MEMORY_MB is 0 for no limit. If RANK is set, the process is one host's worker, started as torchrun starts it.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import astuple, replace
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn, optim

import paceline
from benchmarks.harness.slices import die_with_the_benchmark, listen
from benchmarks.workloads.deepfm import (
    EPOCH_BATCHES,
    INITIAL_VALUE,
    SAMPLES,
    Batch,
    ClickData,
    DeepFM,
    FbgemmDeepFM,
    torch_deepfm,
    train_step,
)
from benchmarks.workloads.rivals import Way
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_records import (
    COUNT_FIELD,
    ID_FIELD,
    LAST_STEP_FIELD,
    WEIGHT_COLUMN,
    OptimizerStateColumn,
    RecordLayout,
    TableMetadata,
    encode_metadata,
    view_records_as_int64,
)
from paceline.extensions.embeddings.table_spec import Array, TableSpec

_ID_FACTOR = 0x2545F4914F6CDD1D  # in a paceline.Embedding, a row's id is its number times this, modulo 2^64
WORKERS = 2  # of a run. One process has as many threads, and the samples of as many batches in each of its own.
_one_process = partial(Way, kind="apart", workers=1, keeps=True, threads=WORKERS)

WAYS = {
    way.name: way
    for way in (
        _one_process("torch-one-process", "nn.Embedding"),
        Way("torch-sync", "nn.Embedding", "paceline"),
        _one_process("fbgemm-one-process", "FBGEMM"),
        _one_process("paceline-one-process", "paceline.Embedding", rows=True),
        Way("paceline-sync", "paceline.Embedding", "paceline", rows=True),
        Way("paceline-async", "paceline.Embedding", "paceline", pace="async", rows=True),
        Way("paceline-checkpoints", "paceline.Embedding", "paceline", rows=True),
    )
}


def record_layout(width: int) -> RecordLayout:
    """Returns the layout of rows that Adagrad has stepped."""
    return RecordLayout(width, "float32", (OptimizerStateColumn("sum", width),), "Adagrad")


def wrap_filled(run: Any, data: ClickData, batches: int = EPOCH_BATCHES) -> Any:
    """Returns model, optimizer and loader of a run. A new run fills its tables as from a checkpoint."""
    model = _paceline_deepfm(data)
    for rows in _row_sources(model):
        rows.iter_partitions = partial(iter, [(_encoded_metadata(rows.spec, data), _records(data))])
    loader = data.loader(_id_factor(data), batches)
    return *run.wrap(model, model.make_optimizer()), run.wrap(loader, count=lambda _: SAMPLES)


def _paceline_deepfm(data: ClickData) -> DeepFM:
    return DeepFM((paceline.Embedding(data.width) for _ in range(data.tables)), data.width, data.modulus)


def _id_factor(data: ClickData) -> int:
    return 1 if data.modulus else _ID_FACTOR


def _row_sources(model: Any) -> list[Any]:
    return [table.window.row_source for table in model.tables]


def _encoded_metadata(spec: TableSpec, data: ClickData) -> bytes:
    """Describes a table after its first step."""
    layout = record_layout(data.width)
    return encode_metadata(TableMetadata(spec, layout, data.table_rows, 1, time.time(), {"step": 1.0}))


def _records(data: ClickData) -> Iterator[Array]:
    """Yields all records of a table, the most frequent first. Training creates them in roughly this order."""
    layout = record_layout(data.width)
    template = layout.template_record().copy()
    layout.column_views(template)[WEIGHT_COLUMN].fill_(INITIAL_VALUE)
    view_records_as_int64(template)[:, [COUNT_FIELD, LAST_STEP_FIELD]] = 1
    for start in range(0, data.table_rows, chunk_rows := rows_per_chunk(layout.record_bytes)):
        ids = np.arange(start, min(start + chunk_rows, data.table_rows)) * _id_factor(data)
        records = template.repeat(len(ids), axis=0)
        view_records_as_int64(records)[:, ID_FIELD] = ids
        yield records


def _train_slices(model: nn.Module, optimizer: optim.Optimizer, loader: Iterable[Batch], path: str) -> None:
    batches = chain.from_iterable(repeat(loader))
    listen(lambda: train_step(model, optimizer, next(batches)), 0, path)


def prepare_one_process(way: Way, data: ClickData) -> Any:
    """Returns model, optimizer and loader. A batch is as large as those of all workers of a run together."""
    torch.set_num_threads(way.threads)
    data = replace(data, samples=WORKERS * data.samples)
    is_fbgemm = way.name == "fbgemm-one-process"
    model = _paceline_deepfm(data) if way.rows else FbgemmDeepFM(data) if is_fbgemm else torch_deepfm(data)
    optimizer = model.make_optimizer()
    if way.rows:
        train_step(
            model, optimizer, data.batch(0, _id_factor(data))
        )  # makes the optimizer the owner of the rows' state
        for rows in _row_sources(model):
            encoded_metadata = _encoded_metadata(rows.spec, data)
            for records in _records(data):
                rows.restore(encoded_metadata, records)
    return model, optimizer, data.loader(_id_factor(data) if way.rows else 1)


def prepare_worker(way: Way, data: ClickData) -> Any:
    """Returns model, optimizer and loader of a run."""
    run = paceline.init()
    if way.rows:
        return wrap_filled(run, data)
    model = torch_deepfm(data)
    return *run.wrap(model, model.make_optimizer()), run.wrap(data.loader(1), count=lambda _: SAMPLES)


def _train_worker(rank: int, way: str, sizes: tuple[int, ...], path: str) -> None:
    model, optimizer, loader = prepare_worker(WAYS[way], ClickData(*sizes))
    _train_slices(model, optimizer, loader, path)


def main(way: Way, data: ClickData, memory_mb: int, path: str) -> None:
    die_with_the_benchmark()
    if way.kind == "apart":
        model, optimizer, loader = prepare_one_process(way, data)
        _train_slices(model, optimizer, loader, path)
        return
    options: dict[str, Any] = {
        "pace": way.pace,
        "threads": 1,
        "checkpoint_every": "1s" if way.name == "paceline-checkpoints" else "never",
        "check_first_step": "off",  # its copies of the process would answer the benchmark
        "run_dir": Path(f"{path}.runs"),
    }
    if memory_mb and way.rows:
        options["embedding_memory"] = f"{memory_mb}MB"
    os.environ["PACELINE_GROUPS"] = "off"
    arguments = way.name, astuple(data), path
    if "RANK" in os.environ:
        os.environ.update({f"PACELINE_{name.upper()}": str(value) for name, value in options.items()})
        _train_worker(int(os.environ["RANK"]), *arguments)
    else:
        paceline.launch(_train_worker, arguments, workers=way.workers, watch=lambda _: None, **options)


if __name__ == "__main__":
    main(WAYS[sys.argv[1]], ClickData(*map(int, sys.argv[2:7])), int(sys.argv[7]), sys.argv[8])
