"""Reads the rows of a worker's embeddings from the row servers: at a lookup, or by prefetching them for the next batch.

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

from paceline.core.params.flat_layout import DTYPES
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.extensions.embeddings.row_warnings import RowWarning, WarnedOnce
from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers.embedding_client import Records, RowClient
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_of, tensor_of
from paceline.extensions.embeddings.table_spec import TableSpec, owners
from paceline.protocol.applied_steps import RecentSteps

Places = Tensor | slice  # the positions of one server's ids in a tensor of ids
_BATCHES = 3  # maximum number of upcoming batches whose rows are prefetched


def places_by_server(ids: Tensor, servers: int) -> list[Places]:
    if servers == 1:
        return [slice(None)]
    whose = owners(ids.numpy(), servers)
    return [torch.from_numpy((whose == server).nonzero()[0]) for server in range(servers)]


class FetchedRows:
    """The rows of some ids of one table. ``ids``: unique and sorted."""

    def __init__(self, spec: TableSpec, ids: Tensor, servers: int) -> None:
        self.ids, self.places = ids, places_by_server(ids, servers)
        self.values = torch.empty(len(ids), spec.width, dtype=DTYPES[spec.dtype])
        self.rare = torch.empty(len(ids), dtype=torch.bool) if spec.admit > 1 else None
        # For each server, the table's step count when these rows were read; None before the first read.
        self.steps: list[int | None] = [None] * servers
        self.warnings = list[RowWarning]()  # from all servers
        self._asked = [bytes_of(ids if isinstance(own, slice) else ids.index_select(0, own)) for own in self.places]

    def wanted(self, table: int, server: int) -> said.WantedRows:
        return said.WantedRows(table, self._asked[server], self.steps[server])

    def take(self, server: int, found: said.AnsweredRows) -> None:
        places = self.places[server]
        count = (self.ids if isinstance(places, slice) else places).numel()
        if self.steps[server] is not None:
            changed = torch.from_numpy(tensor_of(found.changed, torch.bool, count).numpy().nonzero()[0])
            places, count = changed if isinstance(places, slice) else places[changed], len(changed)
        _put(self.values, places, tensor_of(found.values, self.values.dtype, count, self.values.shape[1]))
        if self.rare is not None:
            _put(self.rare, places, tensor_of(found.rare, torch.bool, count))
        self.steps[server] = found.steps
        self.warnings += found.warnings

    def copy_of(self, ids: Tensor) -> tuple[Tensor, Tensor | None] | None:
        """Returns copies of the values of ``ids`` and of the mask of ids without a row; None if any id was not
        fetched.
        """
        if torch.equal(ids, self.ids):
            return self.values.clone(), None if self.rare is None else self.rare.clone()
        if not len(self.ids):
            return None
        places = torch.searchsorted(self.ids, ids).clamp_(max=len(self.ids) - 1)
        if not torch.equal(self.ids[places], ids):
            return None
        return self.values.index_select(0, places), None if self.rare is None else self.rare[places]


@dataclass
class _BatchRows:
    tables: dict[int, FetchedRows]
    recent: Mapping[int, RecentSteps]  # the latest optimizer steps that these rows reflect


class RowReader:
    """Reads and prefetches rows from the servers. The script's thread uses ``client``, and the prefetch thread uses
    ``early``. ``update`` is called before reading, to put the latest optimizer steps in ``client.recent``.
    """

    def __init__(self, client: RowClient, early: RowClient, update: Callable[[], None]) -> None:
        self.client, self._early, self.update = client, early, update
        self.specs = list[TableSpec]()  # indexed by table number
        self.warnings = dict[int, list[RowWarning]]()  # table -> what the servers warned of at its last lookup
        self._thread, self._pid = ThreadPoolExecutor(1, "paceline-rows"), os.getpid()
        self._coming = dict[int, Future[_BatchRows]]()  # ``id(batch)`` -> its prefetched rows
        self._current: Future[_BatchRows] | None = None

    def read_ahead(self, batch: Any, ids: Mapping[int, Tensor]) -> None:
        """Starts prefetching the rows that the script will probably look up with ``batch``. ``ids``: table number ->
        ids.
        """
        if ids and self._pid == os.getpid():
            self.update()
            with suppress(RuntimeError):  # submit() raises this once the main thread has ended
                self._coming[id(batch)] = self._thread.submit(self._read_early, ids, self.client.recent)
            if len(self._coming) > _BATCHES:
                self._coming.pop(next(iter(self._coming))).cancel()

    def begin_batch(self, batch: Any) -> None:
        self._current = self._coming.pop(id(batch), None)

    def read(self, table: int, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        self.update()
        batch = self._batch()
        if batch is not None and table in batch.tables:
            if batch.recent != self.client.recent:
                _fetch(self.client, batch.tables)
                batch.recent = self.client.recent
            if (found := batch.tables[table].copy_of(ids)) is not None:
                self.warnings[table] = batch.tables[table].warnings
                return found
        rows = FetchedRows(self.specs[table], ids, len(self.client))
        _fetch(self.client, {table: rows})
        self.warnings[table] = rows.warnings
        return rows.values, rows.rare

    def _batch(self) -> _BatchRows | None:
        if self._current is None or self._pid != os.getpid():  # a forked process has no prefetch thread
            return None
        try:
            return self._current.result()
        except PacelineError:  # the prefetch failed; the lookup repeats the request, and raises any error itself
            self._current = None
            return None

    def _read_early(self, ids: Mapping[int, Tensor], recent: Mapping[int, RecentSteps]) -> _BatchRows:
        self._early.recent = recent
        tables = {table: FetchedRows(self.specs[table], its, len(self._early)) for table, its in ids.items()}
        _fetch(self._early, tables)
        return _BatchRows(tables, recent)


class ServedRows:
    """The ``RowSource`` of an embedding whose rows are on the servers."""

    def __init__(self, reader: RowReader, table: int) -> None:
        self._reader, self._table, self.spec = reader, table, reader.specs[table]
        self._warned = WarnedOnce()

    def __len__(self) -> int:
        self._reader.update()
        return sum(one.rows for one in self._reader.client.ask_all(said.TableStatus(self._table), said.TableStatus))

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise ConfigError(
            "an Embedding cannot be copied or pickled: its rows are on the row servers",
            fix="load its state_dict() into a new module",
        )

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        return self._reader.read(self._table, ids)

    def new_warnings(self, name: str) -> list[str]:
        """Returns the servers' warnings about this table that have not been returned before."""
        return self._warned.new(name, self._reader.warnings.get(self._table, []))

    def parts(self) -> Iterator[tuple[bytes, Iterator[Records]]]:
        self._reader.update()
        client = self._reader.client
        snapshots = [client.snapshot(server, self._table) for server in range(len(client))]
        return ((head.head, records) for head, records in snapshots)


def _fetch(client: RowClient, tables: Mapping[int, FetchedRows]) -> None:
    """Reads these rows from the servers. Rows that were read before are transferred only if they have changed."""
    orders = {
        server: said.ReadRows([rows.wanted(table, server) for table, rows in tables.items()])
        for server in range(len(client))
    }
    for server, answer in client.ask_each(orders, said.RowsRead).items():
        if len(answer.parts) != len(tables):
            raise HostError(f"row server {server} has sent rows of {len(answer.parts)} tables, not of {len(tables)}")
        for rows, found in zip(tables.values(), answer.parts, strict=True):
            rows.take(server, found)


def _put(target: Tensor, places: Places, values: Tensor) -> None:
    if isinstance(places, slice):
        target.copy_(values)
    else:
        target.index_copy_(0, places, values)
