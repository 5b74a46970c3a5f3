"""Prepares a worker for ``paceline.Embedding`` tables whose rows live on embedding servers. Imports the embedding code
only if the script has such a table."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NoReturn

import torch
from torch import nn, optim

from paceline.core.params.flat_layout import WINDOW, is_window
from paceline.core.params.optimizers import parameters_in
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError

if TYPE_CHECKING:
    from paceline.extensions.embeddings.servers.worker_tables import WorkerTables


def has_tables(optimizer: optim.Optimizer) -> bool:
    if not any(map(is_window, parameters_in(optimizer))):
        return False
    from paceline.extensions.embeddings.active_rows import trainable_windows

    return bool(trainable_windows(optimizer))


def compare_own_tables(model: nn.Module, worker: Worker) -> None:
    """Checks that each ``paceline.Embedding`` kept locally by this worker has the same seed, size and step count as
    worker 0's. Unlike other frozen parameters, such tables are not broadcast. If one differs, later lookups in it raise
    ConfigError. Blocks until all workers have called this function."""
    windows = {name: getattr(one, WINDOW)() for name, one in model.named_parameters() if is_window(one)}
    if not windows:
        return
    from paceline.extensions.embeddings.local_rows import LocalRows

    for name, window in windows.items():
        if isinstance(rows := window.rows, LocalRows):
            own = torch.tensor([rows.spec.seed, len(rows), rows.store.table.head.steps])
            worker.collectives.broadcast([(name, first := own.clone())])
            # Defers the error to the first lookup: a later ``run.wrap(optimizer)`` may still move worker 0's table to
            # the embedding servers, where all workers share it.
            if not torch.equal(own, first):
                window.on_lookup = partial(_refuse_lookup, name, worker.rank)


def _refuse_lookup(name: str, rank: int, ids: torch.Tensor) -> NoReturn:
    raise ConfigError(
        f"worker {rank} has other rows in {name} than worker 0",
        why="an Embedding that is in no wrapped optimizer stays on each worker, and is not copied from worker 0",
        fix="give model.parameters() to the optimizer, also the frozen ones; or load the rows on every worker",
    )


def tables_of(worker: Worker) -> WorkerTables:
    """Returns this worker's client for the embedding servers. Raises ConfigError if the run's options do not work with
    embeddings."""
    from paceline.extensions.embeddings.servers.worker_tables import WorkerTables
    from paceline.hosts.remote.remote_embedding_calls import coordinator_address
    from paceline.hosts.remote.remote_runtime import RemoteRuntime

    runtime = worker.runtime
    assert isinstance(runtime, LocalRuntime | RemoteRuntime)
    address = (
        coordinator_address(runtime.context) if isinstance(runtime, LocalRuntime) else runtime.line.link.own_address
    )
    return WorkerTables(worker, address)
