"""Answers the requests to one row server: looks up rows, stores gradients, and applies the run's steps to its rows.

All state except snapshots is in files, so a new process continues where a killed one has stopped.
``protocol/applied_steps.py`` describes how requests and steps are ordered.
"""

from __future__ import annotations

import os
import threading
import traceback
from collections.abc import Mapping
from pathlib import Path

import msgspec
import numpy as np
import torch
from torch import optim

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_files import piece_rows
from paceline.extensions.embeddings.row_records import without_counters
from paceline.extensions.embeddings.row_store import (
    RowGradient,
    RowOptimizer,
    RowSnapshot,
    RowStore,
    check_optimizer,
    mean_of,
)
from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers.stored_gradients import StoredGradients
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_of, tensor_of
from paceline.protocol.applied_steps import AppliedStep, RecentSteps, steps_to_apply
from paceline.protocol.messages import Failed

Snapshots = dict[int, RowSnapshot]  # table number -> snapshot
_CHECKPOINTS = 8  # maximum number of checkpoints whose snapshots are kept until the launcher reads them
_REQUESTS = msgspec.msgpack.Decoder(said.RowRequest)


class _OpenedTable(msgspec.Struct):
    opened: said.OpenTable
    state: int = said.NEW


class RowServer:
    """Server ``number``, whose files are in ``directory``. Any thread may call the public methods."""

    def __init__(self, number: int, directory: Path) -> None:
        self._number, self._directory, self._lock = number, directory, threading.Lock()
        known = directory / "tables"
        self._tables = (
            msgspec.msgpack.decode(known.read_bytes(), type=dict[int, _OpenedTable]) if known.exists() else {}
        )
        self._stores = dict[int, RowStore]()
        self._gradients = StoredGradients(directory)
        # Optimizer -> (last applied step, descriptor of the file that stores it).
        self._applied = dict[int, tuple[int, int]]()
        self._norms = dict[bytes, float | None]()  # cached norms by encoded request; cleared when a gradient arrives
        self._checkpoints = dict[int, Snapshots]()

    def answer(self, request: bytearray, own: Snapshots) -> bytes:
        """Returns the encoded answer to an encoded request. ``own``: the snapshots that this connection reads."""
        try:
            decoded = self._decoded(request)
            self._fetch(decoded.order, own)
            with self._lock:
                answer = self._answer(decoded, request, own)
            return msgspec.msgpack.encode(answer)
        except PacelineError as error:
            failure = Failed.of(error)
        except Exception as error:  # noqa: BLE001  the outermost line: the worker would send this request for ever
            last = traceback.format_exception_only(error)[-1].strip()
            failure = Failed("HostError", f"row server {self._number} has failed: {last}")
        return msgspec.msgpack.encode(said.RequestFailed(failure))

    def release(self, snapshots: Snapshots) -> None:
        """Closes the snapshots of a connection that has ended."""
        with self._lock:
            _close(snapshots)

    def close(self) -> None:
        """Closes the server's files. Needed only if the process keeps running afterwards."""
        while self._applied:
            os.close(self._applied.popitem()[1][1])
        while self._checkpoints:
            _close(self._checkpoints.popitem()[1])
        self._stores.clear()

    def _decoded(self, request: bytearray) -> said.RowRequest:
        try:
            return _REQUESTS.decode(request)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ConfigError(f"row server {self._number} received an invalid request: {error}") from None

    def _fetch(self, order: said.RowOrder | None, own: Snapshots) -> None:
        """Loads the requested rows from disk before the lock is taken, so that prefetches and checkpoints do not delay
        the current step.
        """
        if isinstance(order, said.ReadRows):
            for part in order.parts:
                if part.since is None and (store := self._stores.get(part.table)) is not None:
                    store.table.fetch(tensor_of(part.ids, torch.int64).numpy())
        elif isinstance(order, said.TakeRecords) and order.table in own:
            own[order.table].fetch(piece_rows(own[order.table].record_bytes))

    def _answer(self, decoded: said.RowRequest, request: bytearray, own: Snapshots) -> said.RowAnswer:
        for optimizer, recent in decoded.recent.items():
            self._catch_up(optimizer, recent)
        match order := decoded.order:
            case said.ReadRows():
                return said.RowsRead([self._read(part) for part in order.parts])
            case said.StoreGradients():
                self._norms.clear()
                self._gradients.put(order, request)
            case said.RowNorm():
                return said.NormPart(self._norm(order))
            case said.OpenTable():
                return self._open(order)
            case said.TableStatus():
                return self._raise_state(order.table, order.state)
            case said.RestoreRecords() if self._table(order.table).state != said.FILLED:
                records = np.frombuffer(order.records, np.uint8).reshape(-1, order.record_bytes)
                self._store(order.table).restore(without_counters(order.head) if len(records) else order.head, records)
            case said.KeepSnapshots():
                return self._keep(order)
            case said.BeginSnapshot():
                return self._begin_snapshot(order, own)
            case said.TakeRecords():
                return self._take(order.table, own)
        return said.Acknowledged()

    # --- tables ---

    def _open(self, order: said.OpenTable) -> said.TableStatus:
        if order.table not in self._tables:
            self._write_tables(self._tables | {order.table: _OpenedTable(order)})
        first = self._tables[order.table].opened
        if (first.name, msgspec.structs.replace(first.spec, seed=order.spec.seed)) != (order.name, order.spec):
            raise ConfigError(
                f"workers have built different models: {order.name} is not the same Embedding on all",
                fix="do not let the model depend on run.rank, the host name or random numbers",
            )
        return self._raise_state(order.table, said.NEW)

    def _raise_state(self, table: int, state: int) -> said.TableStatus:
        if state > self._table(table).state:
            self._write_tables(self._tables | {table: _OpenedTable(self._tables[table].opened, state)})
        return said.TableStatus(table, self._tables[table].state, len(self._store(table)))

    def _write_tables(self, tables: dict[int, _OpenedTable]) -> None:
        (self._directory / "new").write_bytes(msgspec.msgpack.encode(tables))
        (self._directory / "new").replace(self._directory / "tables")
        self._tables = tables

    def _table(self, table: int) -> _OpenedTable:
        if table not in self._tables:
            raise ConfigError(f"row server {self._number} has no table {table}")
        return self._tables[table]

    def _store(self, table: int) -> RowStore:
        if table not in self._stores:
            spec, directory = self._table(table).opened.spec, self._directory / f"table-{table}"
            directory.mkdir(exist_ok=True)
            self._stores[table] = RowStore(spec, directory)
        return self._stores[table]

    def _read(self, wanted: said.WantedRows) -> said.AnsweredRows:
        store, ids, changed = self._store(wanted.table), tensor_of(wanted.ids, torch.int64), b""
        if wanted.since is None:
            values, rare = store.read(ids)
        else:
            mask, values, rare = store.read_changed(ids, wanted.since)
            changed = bytes_of(mask)
        mask_bytes = b"" if rare is None else bytes_of(rare)
        return said.AnsweredRows(store.steps, changed, bytes_of(values), mask_bytes, [*store.warnings.values()])

    # --- steps ---

    def _catch_up(self, optimizer: int, recent: RecentSteps) -> None:
        if optimizer not in self._applied:
            firsts = [table.opened.steps for table in self._tables.values() if table.opened.optimizer == optimizer]
            if not firsts:
                return  # this server has no table of this optimizer yet
            file = os.open(self._directory / f"applied-{optimizer}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._applied[optimizer] = int.from_bytes(os.pread(file, 8, 0), "little") or firsts[0], file
        applied, file = self._applied[optimizer]
        if (steps := steps_to_apply(applied, recent)) is None:
            raise HostError(f"row server {self._number} has applied step {applied}, and has not heard of the next one")
        for step in steps:
            self._apply(optimizer, step)
            os.pwrite(file, step.number.to_bytes(8, "little"), 0)
            self._applied[optimizer] = step.number, file

    def _apply(self, optimizer: int, step: AppliedStep) -> None:
        """Applies one step to the optimizer's tables. Skips tables that applied it before the server was restarted."""
        for table, sent in self._sent(optimizer, said.FOR_STEP, step.weights).items():
            first = sent[0][0]
            kind = RowAdagrad if first.kind == RowAdagrad.__name__ else getattr(optim, first.kind)
            check_optimizer(kind)
            group = optimizers.decode(first.settings)[0]
            self._store(table).step(step.number, self._average(sent), RowOptimizer(kind, group))

    def _sent(
        self, optimizer: int, slot: int, weights: Mapping[int, float]
    ) -> dict[int, list[tuple[said.TableGradient, float]]]:
        """Returns, for each table, the workers' stored gradients in rank order, each with its averaging weight."""
        total, found = sum(weights.values()), dict[int, list[tuple[said.TableGradient, float]]]()
        for worker in sorted(weights):
            for gradient in self._gradients.get(optimizer, worker, slot).gradients:
                found.setdefault(gradient.table, []).append((gradient, weights[worker] / total))
        return found

    def _average(self, sent: list[tuple[said.TableGradient, float]]) -> RowGradient:
        spec, gradients = self._table(sent[0][0].table).opened.spec, []
        for one, _ in sent:
            ids = tensor_of(one.ids, torch.int64)
            used = ids if one.used is None else tensor_of(one.used, torch.int64)
            values = tensor_of(one.values, DTYPES[spec.dtype], len(ids), spec.width)
            gradients.append(RowGradient(ids, values, used, tensor_of(one.counts, torch.int64, len(used))))
        return mean_of(gradients, [share for _, share in sent])

    def _norm(self, order: said.RowNorm) -> float | None:
        # The norm is cached, since all workers ask for the same one.
        if (request := msgspec.msgpack.encode(order)) not in self._norms:
            sent = self._sent(order.optimizer, order.slot, order.weights)
            averages = [self._average(sent[table]).values for table in order.tables if table in sent]
            norms = [_norm_of(values, order.order) for values in averages if values.numel()]
            self._norms[request] = _norm_of(torch.tensor(norms, dtype=torch.float64), order.order) if norms else None
        return self._norms[request]

    # --- snapshots ---

    def _keep(self, order: said.KeepSnapshots) -> said.SnapshotSize:
        _close(self._checkpoints.pop(order.checkpoint, {}))
        kept = self._checkpoints[order.checkpoint] = {table: self._store(table).snapshot() for table in order.tables}
        if len(self._checkpoints) > _CHECKPOINTS:
            _close(self._checkpoints.pop(min(self._checkpoints)))
        return said.SnapshotSize(sum(one.rows * one.record_bytes for one in kept.values()))

    def _begin_snapshot(self, order: said.BeginSnapshot, own: Snapshots) -> said.SnapshotHead:
        if order.table in own:
            own.pop(order.table).close()
        if order.checkpoint is None:
            own[order.table] = self._store(order.table).snapshot()
        else:
            for older in [number for number in self._checkpoints if number < order.checkpoint]:
                _close(self._checkpoints.pop(older))
            if order.table not in self._checkpoints.get(order.checkpoint, {}):
                raise self._snapshot_is_gone()
            own[order.table] = self._checkpoints[order.checkpoint].pop(order.table)
        return said.SnapshotHead(own[order.table].head, own[order.table].rows, own[order.table].record_bytes)

    def _take(self, table: int, own: Snapshots) -> said.TakenRecords:
        if table not in own:
            raise self._snapshot_is_gone()
        records = own[table].take(piece_rows(own[table].record_bytes))
        if not len(records):
            own.pop(table).close()
        return said.TakenRecords(records.data if len(records) else b"")

    def _snapshot_is_gone(self) -> HostError:
        return HostError(
            f"the rows of row server {self._number} were not saved",
            why="the server was restarted meanwhile, or newer checkpoints came faster than they are written",
        )


def _norm_of(values: torch.Tensor, order: float) -> float:
    return float(torch.linalg.vector_norm(values, order, dtype=torch.float64))


def _close(snapshots: Snapshots) -> None:
    while snapshots:
        snapshots.popitem()[1].close()
