"""Prepares a worker for embeddings on row servers. Imports that code only if a script has a ``paceline.Embedding``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import optim

from paceline.engine.worker.local_seat import LocalSeat
from paceline.engine.worker.worker import Worker
from paceline.params.optimizers import parameters_in
from paceline.params.table import is_window

if TYPE_CHECKING:
    from paceline.embeddings.servers.worker_tables import WorkerTables


def has_tables(optimizer: optim.Optimizer) -> bool:
    if not any(map(is_window, parameters_in(optimizer))):
        return False
    from paceline.embeddings.window_steps import trainable_windows

    return bool(trainable_windows(optimizer))


def tables_of(worker: Worker) -> WorkerTables:
    """Raises ConfigError if the run's options do not work with embeddings."""
    from paceline.embeddings.servers.worker_tables import WorkerTables
    from paceline.hosts.remote_row_calls import coordinator_address
    from paceline.hosts.remote_seat import RemoteSeat

    seat = worker.seat
    assert isinstance(seat, LocalSeat | RemoteSeat)
    address = coordinator_address(seat.context) if isinstance(seat, LocalSeat) else seat.line.link.own_address
    return WorkerTables(worker, address)
