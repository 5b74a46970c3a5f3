"""Answers the requests to one embedding server: looks up rows, stores gradients, and applies the run's steps to its
rows.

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
from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_records import strip_admission_counters
from paceline.extensions.embeddings.row_store import (
    RowGradient,
    RowOptimizerSpec,
    RowSnapshot,
    RowStore,
    average_gradients,
    check_optimizer_supported,
)
from paceline.extensions.embeddings.servers import embedding_messages
from paceline.extensions.embeddings.servers.stored_gradients import StoredGradients
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_to_tensor, tensor_to_bytes
from paceline.protocol.applied_steps import AppliedStep, RecentSteps, steps_to_apply
from paceline.protocol.messages import ProcessFailed

SnapshotsByTable = dict[int, RowSnapshot]  # table number -> snapshot
_MAX_PENDING_CHECKPOINTS = 8  # maximum number of checkpoints whose snapshots are kept until the launcher reads them
_REQUEST_DECODER = msgspec.msgpack.Decoder(embedding_messages.EmbeddingRequest)


class _TableRegistryEntry(msgspec.Struct):
    open_request: embedding_messages.OpenTable
    state: int = embedding_messages.TABLE_NEW


class EmbeddingServer:
    """Server ``server_id``, whose files are in ``directory``. Any thread may call the public methods."""

    def __init__(self, server_id: int, directory: Path) -> None:
        self._server_id, self._directory, self._lock = server_id, directory, threading.Lock()
        registry_path = directory / "tables"
        self._table_registry = (
            msgspec.msgpack.decode(registry_path.read_bytes(), type=dict[int, _TableRegistryEntry])
            if registry_path.exists()
            else {}
        )
        self._row_stores = dict[int, RowStore]()
        self._stored_gradients = StoredGradients(directory)
        # Optimizer -> (last applied step, descriptor of the file that stores it).
        self._applied_step_by_optimizer = dict[int, tuple[int, int]]()
        # Cached norms by encoded request; cleared when a gradient arrives.
        self._gradient_norm_cache = dict[bytes, float | None]()
        self._snapshots_by_checkpoint = dict[int, SnapshotsByTable]()

    def handle_request(self, request: bytearray, open_snapshots: SnapshotsByTable) -> bytes:
        """Returns the encoded answer to an encoded request. ``open_snapshots``: the snapshots that this connection
        reads."""
        try:
            decoded = self._decode_request(request)
            self._page_in_rows(decoded.command, open_snapshots)
            with self._lock:
                response = self._dispatch_request(decoded, request, open_snapshots)
            return msgspec.msgpack.encode(response)
        except PacelineError as error:
            failure = ProcessFailed.from_error(error)
        except Exception as error:  # noqa: BLE001  the outermost line: the worker would send this request for ever
            error_line = traceback.format_exception_only(error)[-1].strip()
            failure = ProcessFailed("HostError", f"embedding server {self._server_id} has failed: {error_line}")
        return msgspec.msgpack.encode(embedding_messages.RequestFailed(failure))

    def release_snapshots(self, snapshots: SnapshotsByTable) -> None:
        """Closes the snapshots of a connection that has ended."""
        with self._lock:
            _close_snapshots(snapshots)

    def close(self) -> None:
        """Closes the server's files. Needed only if the process keeps running afterwards."""
        while self._applied_step_by_optimizer:
            os.close(self._applied_step_by_optimizer.popitem()[1][1])
        while self._snapshots_by_checkpoint:
            _close_snapshots(self._snapshots_by_checkpoint.popitem()[1])
        self._row_stores.clear()

    def _decode_request(self, request: bytearray) -> embedding_messages.EmbeddingRequest:
        try:
            return _REQUEST_DECODER.decode(request)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ConfigError(f"embedding server {self._server_id} received an invalid request: {error}") from None

    def _page_in_rows(
        self, command: embedding_messages.EmbeddingCommand | None, open_snapshots: SnapshotsByTable
    ) -> None:
        """Loads the requested rows from disk before the lock is taken, so that prefetches and checkpoints do not delay
        the current step.
        """
        if isinstance(command, embedding_messages.ReadRows):
            for query in command.queries:
                if query.changed_since_step is None and (store := self._row_stores.get(query.table_id)) is not None:
                    store.table.page_in_records(bytes_to_tensor(query.ids, torch.int64).numpy())
        elif isinstance(command, embedding_messages.ReadSnapshotChunk) and command.table_id in open_snapshots:
            open_snapshots[command.table_id].page_in_next_records(
                rows_per_chunk(open_snapshots[command.table_id].record_bytes)
            )

    def _dispatch_request(
        self, decoded: embedding_messages.EmbeddingRequest, request: bytearray, open_snapshots: SnapshotsByTable
    ) -> embedding_messages.EmbeddingResponse:
        for optimizer, recent_steps in decoded.recent_steps.items():
            self._apply_missed_steps(optimizer, recent_steps)
        match command := decoded.command:
            case embedding_messages.ReadRows():
                return embedding_messages.ReadRowsResponse([self._read_rows(query) for query in command.queries])
            case embedding_messages.StoreGradients():
                self._gradient_norm_cache.clear()
                self._stored_gradients.put(command, request)
            case embedding_messages.GetRowGradientNorm():
                return embedding_messages.PartialGradientNorm(self._averaged_gradient_norm(command))
            case embedding_messages.OpenTable():
                return self._open_table(command)
            case embedding_messages.TableStatus():
                return self._advance_table_state(command.table_id, command.state)
            case embedding_messages.RestoreRecords() if (
                self._get_registry_entry(command.table_id).state != embedding_messages.TABLE_FILLED
            ):
                records = np.frombuffer(command.records, np.uint8).reshape(-1, command.record_bytes)
                self._get_row_store(command.table_id).restore(
                    strip_admission_counters(command.encoded_metadata) if len(records) else command.encoded_metadata,
                    records,
                )
            case embedding_messages.TakeSnapshots():
                return self._take_snapshots(command)
            case embedding_messages.OpenSnapshot():
                return self._open_snapshot(command, open_snapshots)
            case embedding_messages.ReadSnapshotChunk():
                return self._read_snapshot_chunk(command.table_id, open_snapshots)
        return embedding_messages.Acknowledged()

    # --- tables ---

    def _open_table(self, command: embedding_messages.OpenTable) -> embedding_messages.TableStatus:
        if command.table_id not in self._table_registry:
            self._save_table_registry(self._table_registry | {command.table_id: _TableRegistryEntry(command)})
        existing = self._table_registry[command.table_id].open_request
        if (existing.name, msgspec.structs.replace(existing.spec, seed=command.spec.seed)) != (
            command.name,
            command.spec,
        ):
            raise ConfigError(
                f"workers have built different models: {command.name} is not the same Embedding on all",
                fix="do not let the model depend on run.rank, the host name or random numbers",
            )
        return self._advance_table_state(command.table_id, embedding_messages.TABLE_NEW)

    def _advance_table_state(self, table: int, state: int) -> embedding_messages.TableStatus:
        if state > self._get_registry_entry(table).state:
            self._save_table_registry(
                self._table_registry | {table: _TableRegistryEntry(self._table_registry[table].open_request, state)}
            )
        return embedding_messages.TableStatus(table, self._table_registry[table].state, len(self._get_row_store(table)))

    def _save_table_registry(self, tables: dict[int, _TableRegistryEntry]) -> None:
        (self._directory / "new").write_bytes(msgspec.msgpack.encode(tables))
        (self._directory / "new").replace(self._directory / "tables")
        self._table_registry = tables

    def _get_registry_entry(self, table: int) -> _TableRegistryEntry:
        if table not in self._table_registry:
            raise ConfigError(f"embedding server {self._server_id} has no table {table}")
        return self._table_registry[table]

    def _get_row_store(self, table: int) -> RowStore:
        if table not in self._row_stores:
            spec, directory = self._get_registry_entry(table).open_request.spec, self._directory / f"table-{table}"
            directory.mkdir(exist_ok=True)
            self._row_stores[table] = RowStore(spec, directory)
        return self._row_stores[table]

    def _read_rows(self, query: embedding_messages.RowQuery) -> embedding_messages.RowQueryResult:
        store, ids, changed = self._get_row_store(query.table_id), bytes_to_tensor(query.ids, torch.int64), b""
        if query.changed_since_step is None:
            values, rare = store.read(ids)
        else:
            mask, values, rare = store.read_rows_changed_since(ids, query.changed_since_step)
            changed = tensor_to_bytes(mask)
        mask_bytes = b"" if rare is None else tensor_to_bytes(rare)
        return embedding_messages.RowQueryResult(
            store.num_steps, changed, tensor_to_bytes(values), mask_bytes, [*store.warnings.values()]
        )

    # --- steps ---

    def _apply_missed_steps(self, optimizer: int, recent_steps: RecentSteps) -> None:
        if optimizer not in self._applied_step_by_optimizer:
            initial_steps = [
                table.open_request.num_optimizer_steps
                for table in self._table_registry.values()
                if table.open_request.optimizer_index == optimizer
            ]
            if not initial_steps:
                return  # this server has no table of this optimizer yet
            fd = os.open(self._directory / f"applied-{optimizer}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._applied_step_by_optimizer[optimizer] = (
                int.from_bytes(os.pread(fd, 8, 0), "little") or initial_steps[0],
                fd,
            )
        applied, fd = self._applied_step_by_optimizer[optimizer]
        if (steps := steps_to_apply(applied, recent_steps)) is None:
            raise HostError(
                f"embedding server {self._server_id} has applied step {applied}, and has not heard of the next one"
            )
        for step in steps:
            self._apply_step(optimizer, step)
            os.pwrite(fd, step.step.to_bytes(8, "little"), 0)
            self._applied_step_by_optimizer[optimizer] = step.step, fd

    def _apply_step(self, optimizer: int, step: AppliedStep) -> None:
        """Applies one step to the optimizer's tables. Skips tables that applied it before the server was restarted."""
        for table, weighted_gradients in self._weighted_gradients_by_table(
            optimizer, embedding_messages.STEP_GRADIENT_SLOT, step.worker_weights
        ).items():
            first = weighted_gradients[0][0]
            optimizer_class = (
                RowAdagrad if first.optimizer_name == RowAdagrad.__name__ else getattr(optim, first.optimizer_name)
            )
            check_optimizer_supported(optimizer_class)
            group = optimizers.decode_hyperparameters(first.hyperparameters)[0]
            self._get_row_store(table).apply_step(
                step.step, self._average_gradients(weighted_gradients), RowOptimizerSpec(optimizer_class, group)
            )

    def _weighted_gradients_by_table(
        self, optimizer: int, slot: int, weights: Mapping[int, float]
    ) -> dict[int, list[tuple[embedding_messages.TableGradient, float]]]:
        """Returns, for each table, the workers' stored gradients in rank order, each with its averaging weight."""
        total, by_table = sum(weights.values()), dict[int, list[tuple[embedding_messages.TableGradient, float]]]()
        for worker in sorted(weights):
            for gradient in self._stored_gradients.get(optimizer, worker, slot).gradients:
                by_table.setdefault(gradient.table_id, []).append((gradient, weights[worker] / total))
        return by_table

    def _average_gradients(
        self, weighted_gradients: list[tuple[embedding_messages.TableGradient, float]]
    ) -> RowGradient:
        spec, gradients = self._get_registry_entry(weighted_gradients[0][0].table_id).open_request.spec, []
        for gradient, _ in weighted_gradients:
            ids = bytes_to_tensor(gradient.ids, torch.int64)
            lookup_ids = ids if gradient.lookup_ids is None else bytes_to_tensor(gradient.lookup_ids, torch.int64)
            values = bytes_to_tensor(gradient.values, DTYPES_BY_NAME[spec.dtype], len(ids), spec.embedding_dim)
            gradients.append(
                RowGradient(
                    ids, values, lookup_ids, bytes_to_tensor(gradient.lookup_counts, torch.int64, len(lookup_ids))
                )
            )
        return average_gradients(gradients, [weight for _, weight in weighted_gradients])

    def _averaged_gradient_norm(self, command: embedding_messages.GetRowGradientNorm) -> float | None:
        # The norm is cached, since all workers ask for the same one.
        if (request := msgspec.msgpack.encode(command)) not in self._gradient_norm_cache:
            weighted_gradients = self._weighted_gradients_by_table(
                command.optimizer_index, command.slot, command.worker_weights
            )
            averages = [
                self._average_gradients(weighted_gradients[table]).values
                for table in command.table_ids
                if table in weighted_gradients
            ]
            norms = [_vector_norm(values, command.norm_type) for values in averages if values.numel()]
            self._gradient_norm_cache[request] = (
                _vector_norm(torch.tensor(norms, dtype=torch.float64), command.norm_type) if norms else None
            )
        return self._gradient_norm_cache[request]

    # --- snapshots ---

    def _take_snapshots(self, command: embedding_messages.TakeSnapshots) -> embedding_messages.SnapshotSize:
        _close_snapshots(self._snapshots_by_checkpoint.pop(command.checkpoint_id, {}))
        snapshots = self._snapshots_by_checkpoint[command.checkpoint_id] = {
            table: self._get_row_store(table).snapshot() for table in command.table_ids
        }
        if len(self._snapshots_by_checkpoint) > _MAX_PENDING_CHECKPOINTS:
            _close_snapshots(self._snapshots_by_checkpoint.pop(min(self._snapshots_by_checkpoint)))
        return embedding_messages.SnapshotSize(
            sum(snapshot.num_rows * snapshot.record_bytes for snapshot in snapshots.values())
        )

    def _open_snapshot(
        self, command: embedding_messages.OpenSnapshot, open_snapshots: SnapshotsByTable
    ) -> embedding_messages.SnapshotInfo:
        if command.table_id in open_snapshots:
            open_snapshots.pop(command.table_id).close()
        if command.checkpoint_id is None:
            open_snapshots[command.table_id] = self._get_row_store(command.table_id).snapshot()
        else:
            for older in [
                checkpoint_id
                for checkpoint_id in self._snapshots_by_checkpoint
                if checkpoint_id < command.checkpoint_id
            ]:
                _close_snapshots(self._snapshots_by_checkpoint.pop(older))
            if command.table_id not in self._snapshots_by_checkpoint.get(command.checkpoint_id, {}):
                raise self._snapshot_lost_error()
            open_snapshots[command.table_id] = self._snapshots_by_checkpoint[command.checkpoint_id].pop(
                command.table_id
            )
        return embedding_messages.SnapshotInfo(
            open_snapshots[command.table_id].encoded_metadata,
            open_snapshots[command.table_id].num_rows,
            open_snapshots[command.table_id].record_bytes,
        )

    def _read_snapshot_chunk(self, table: int, open_snapshots: SnapshotsByTable) -> embedding_messages.SnapshotChunk:
        if table not in open_snapshots:
            raise self._snapshot_lost_error()
        records = open_snapshots[table].read_next_records(rows_per_chunk(open_snapshots[table].record_bytes))
        if not len(records):
            open_snapshots.pop(table).close()
        return embedding_messages.SnapshotChunk(records.data if len(records) else b"")

    def _snapshot_lost_error(self) -> HostError:
        return HostError(
            f"the rows of embedding server {self._server_id} were not saved",
            why="the server was restarted meanwhile, or newer checkpoints came faster than they are written",
        )


def _vector_norm(values: torch.Tensor, norm_type: float) -> float:
    return float(torch.linalg.vector_norm(values, norm_type, dtype=torch.float64))


def _close_snapshots(snapshots: SnapshotsByTable) -> None:
    while snapshots:
        snapshots.popitem()[1].close()
