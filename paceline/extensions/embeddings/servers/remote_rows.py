"""Reads the rows of a worker's embeddings from the embedding servers: at a lookup, or by prefetching them for the next
batch.

Prefetched rows may be a step old. So the batch's first lookup reads again those that have changed, for all tables in
one request. The result is the same as without prefetching.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.extensions.embeddings.row_warnings import RowWarning, WarningDeduplicator
from paceline.extensions.embeddings.servers import embedding_messages
from paceline.extensions.embeddings.servers.embedding_client import EmbeddingClient, RecordArray
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_to_tensor, tensor_to_bytes
from paceline.extensions.embeddings.table_spec import TableSpec, ids_to_servers
from paceline.protocol.applied_steps import RecentSteps

IdPositions = Tensor | slice  # the positions of one server's ids in a tensor of ids
_MAX_PREFETCHED_BATCHES = 3  # maximum number of upcoming batches whose rows are prefetched


def id_positions_by_server(ids: Tensor, num_servers: int) -> list[IdPositions]:
    if num_servers == 1:
        return [slice(None)]
    server_indices = ids_to_servers(ids.numpy(), num_servers)
    return [torch.from_numpy((server_indices == server).nonzero()[0]) for server in range(num_servers)]


class FetchedRows:
    """The rows of some ids of one table. ``ids``: unique and sorted."""

    def __init__(self, spec: TableSpec, ids: Tensor, num_servers: int) -> None:
        self.ids, self.positions_by_server = ids, id_positions_by_server(ids, num_servers)
        self.values = torch.empty(len(ids), spec.embedding_dim, dtype=DTYPES_BY_NAME[spec.dtype])
        self.unadmitted_id_mask = torch.empty(len(ids), dtype=torch.bool) if spec.admission_threshold > 1 else None
        # For each server, the table's step count when these rows were read; None before the first read.
        self.read_step_by_server: list[int | None] = [None] * num_servers
        self.warnings = list[RowWarning]()  # from all servers
        self._encoded_ids_by_server = [
            tensor_to_bytes(ids if isinstance(positions, slice) else ids.index_select(0, positions))
            for positions in self.positions_by_server
        ]

    def build_query(self, table: int, server: int) -> embedding_messages.RowQuery:
        return embedding_messages.RowQuery(table, self._encoded_ids_by_server[server], self.read_step_by_server[server])

    def apply_query_result(self, server: int, result: embedding_messages.RowQueryResult) -> None:
        positions = self.positions_by_server[server]
        num_rows = (self.ids if isinstance(positions, slice) else positions).numel()
        if self.read_step_by_server[server] is not None:
            changed = torch.from_numpy(bytes_to_tensor(result.changed_mask, torch.bool, num_rows).numpy().nonzero()[0])
            positions, num_rows = changed if isinstance(positions, slice) else positions[changed], len(changed)
        _copy_to_positions(
            self.values, positions, bytes_to_tensor(result.values, self.values.dtype, num_rows, self.values.shape[1])
        )
        if self.unadmitted_id_mask is not None:
            _copy_to_positions(
                self.unadmitted_id_mask, positions, bytes_to_tensor(result.rare_mask, torch.bool, num_rows)
            )
        self.read_step_by_server[server] = result.num_table_steps
        self.warnings += result.warnings

    def copy_rows_if_fetched(self, ids: Tensor) -> tuple[Tensor, Tensor | None] | None:
        """Returns copies of the values of ``ids`` and of the mask of ids without a row; None if any id was not
        fetched.
        """
        if torch.equal(ids, self.ids):
            return self.values.clone(), None if self.unadmitted_id_mask is None else self.unadmitted_id_mask.clone()
        if not len(self.ids):
            return None
        positions = torch.searchsorted(self.ids, ids).clamp_(max=len(self.ids) - 1)
        if not torch.equal(self.ids[positions], ids):
            return None
        return self.values.index_select(
            0, positions
        ), None if self.unadmitted_id_mask is None else self.unadmitted_id_mask[positions]


@dataclass
class _PrefetchedBatchRows:
    rows_by_table: dict[int, FetchedRows]
    recent_steps: Mapping[int, RecentSteps]  # the latest optimizer steps that these rows reflect


class RemoteRowReader:
    """Reads and prefetches rows from the servers. The script's thread uses ``client``, and the prefetch thread uses
    ``prefetch_client``. ``refresh_recent_steps`` is called before reading, to put the latest optimizer steps in
    ``client.recent``.
    """

    def __init__(
        self, client: EmbeddingClient, prefetch_client: EmbeddingClient, refresh_recent_steps: Callable[[], None]
    ) -> None:
        self.client, self._prefetch_client, self.refresh_recent_steps = client, prefetch_client, refresh_recent_steps
        self.table_specs = list[TableSpec]()  # indexed by table number
        self.warnings = dict[int, list[RowWarning]]()  # table -> what the servers warned of at its last lookup
        self._prefetch_executor, self._owner_pid = ThreadPoolExecutor(1, "paceline-rows"), os.getpid()
        # ``id(batch)`` -> its prefetched rows.
        self._prefetch_future_by_batch = dict[int, Future[_PrefetchedBatchRows]]()
        self._current_prefetch: Future[_PrefetchedBatchRows] | None = None

    def prefetch(self, batch: Any, ids: Mapping[int, Tensor]) -> None:
        """Starts prefetching the rows that the script will probably look up with ``batch``. ``ids``: table number ->
        ids.
        """
        if ids and self._owner_pid == os.getpid():
            self.refresh_recent_steps()
            with suppress(RuntimeError):  # submit() raises this once the main thread has ended
                self._prefetch_future_by_batch[id(batch)] = self._prefetch_executor.submit(
                    self._run_prefetch, ids, self.client.recent_steps
                )
            if len(self._prefetch_future_by_batch) > _MAX_PREFETCHED_BATCHES:
                self._prefetch_future_by_batch.pop(next(iter(self._prefetch_future_by_batch))).cancel()

    def select_prefetch_for_batch(self, batch: Any) -> None:
        self._current_prefetch = self._prefetch_future_by_batch.pop(id(batch), None)

    def read(self, table: int, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        self.refresh_recent_steps()
        batch = self._wait_for_prefetch()
        if batch is not None and table in batch.rows_by_table:
            if batch.recent_steps != self.client.recent_steps:
                _fetch_rows(self.client, batch.rows_by_table)
                batch.recent_steps = self.client.recent_steps
            if (result := batch.rows_by_table[table].copy_rows_if_fetched(ids)) is not None:
                self.warnings[table] = batch.rows_by_table[table].warnings
                return result
        rows = FetchedRows(self.table_specs[table], ids, len(self.client))
        _fetch_rows(self.client, {table: rows})
        self.warnings[table] = rows.warnings
        return rows.values, rows.unadmitted_id_mask

    def _wait_for_prefetch(self) -> _PrefetchedBatchRows | None:
        if self._current_prefetch is None or self._owner_pid != os.getpid():  # a forked process has no prefetch thread
            return None
        try:
            return self._current_prefetch.result()
        except PacelineError:  # the prefetch failed; the lookup repeats the request, and raises any error itself
            self._current_prefetch = None
            return None

    def _run_prefetch(self, ids: Mapping[int, Tensor], recent_steps: Mapping[int, RecentSteps]) -> _PrefetchedBatchRows:
        self._prefetch_client.recent_steps = recent_steps
        tables = {
            table: FetchedRows(self.table_specs[table], table_ids, len(self._prefetch_client))
            for table, table_ids in ids.items()
        }
        _fetch_rows(self._prefetch_client, tables)
        return _PrefetchedBatchRows(tables, recent_steps)


class RemoteRows:
    """The ``RowSource`` of an embedding whose rows are on the servers."""

    def __init__(self, reader: RemoteRowReader, table: int) -> None:
        self._reader, self._table_id, self.spec = reader, table, reader.table_specs[table]
        self._warning_deduplicator = WarningDeduplicator()

    def __len__(self) -> int:
        self._reader.refresh_recent_steps()
        return sum(
            status.num_rows
            for status in self._reader.client.broadcast_request(
                embedding_messages.TableStatus(self._table_id), embedding_messages.TableStatus
            )
        )

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise ConfigError(
            "an Embedding cannot be copied or pickled: its rows are on the embedding servers",
            fix="load its state_dict() into a new module",
        )

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        return self._reader.read(self._table_id, ids)

    def take_new_warnings(self, name: str) -> list[str]:
        """Returns the servers' warnings about this table that have not been returned before."""
        return self._warning_deduplicator.format_new_warnings(name, self._reader.warnings.get(self._table_id, []))

    def iter_partitions(self) -> Iterator[tuple[bytes, Iterator[RecordArray]]]:
        self._reader.refresh_recent_steps()
        client = self._reader.client
        snapshots = [client.read_snapshot(server, self._table_id) for server in range(len(client))]
        return ((info.encoded_metadata, records) for info, records in snapshots)


def _fetch_rows(client: EmbeddingClient, tables: Mapping[int, FetchedRows]) -> None:
    """Reads these rows from the servers. Rows that were read before are transferred only if they have changed."""
    commands = {
        server: embedding_messages.ReadRows([rows.build_query(table, server) for table, rows in tables.items()])
        for server in range(len(client))
    }
    for server, response in client.send_request_per_server(commands, embedding_messages.ReadRowsResponse).items():
        if len(response.results) != len(tables):
            raise HostError(
                f"embedding server {server} has sent rows of {len(response.results)} tables, not of {len(tables)}"
            )
        for rows, result in zip(tables.values(), response.results, strict=True):
            rows.apply_query_result(server, result)


def _copy_to_positions(target: Tensor, positions: IdPositions, values: Tensor) -> None:
    if isinstance(positions, slice):
        target.copy_(values)
    else:
        target.index_copy_(0, positions, values)
