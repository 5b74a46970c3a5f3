"""Reads, steps, saves and restores the rows of one table, or of one server's part of a table.

A step works on copies of its records, and row_table.py commits them together with all other state. So a step is applied
exactly once, even if the process is killed.
"""

from __future__ import annotations

import time
import weakref
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from paceline.core.params.flat_layout import DTYPES
from paceline.errors import HostError
from paceline.extensions.embeddings import admission, lookup_kernels, row_warnings
from paceline.extensions.embeddings.row_gradient import RowGradient, mean_of
from paceline.extensions.embeddings.row_records import (
    COUNT,
    HEADER_BYTES,
    ID,
    LAST_STEP,
    TableHead,
    counters_of,
    decode_records,
    describe_head,
    fingerprint,
    live_records,
    times,
    words,
)
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.row_table import RowTable, check_fit
from paceline.extensions.embeddings.row_updates import OPTIMIZERS, RowOptimizer, RowUpdate, check_optimizer
from paceline.extensions.embeddings.table_spec import Array, TableSpec
from paceline.system.machine_limits import cache_bytes

__all__ = [
    "RowStore",
    "RowGradient",
    "mean_of",
    "RowOptimizer",
    "OPTIMIZERS",
    "check_optimizer",
    "RowSnapshot",
    "TableHead",
    "decode_records",
    "describe_head",
]

_SAMPLE = 512  # number of rows sampled to estimate which fraction of the table has expired
_EXPIRED = 1 / 3  # once this fraction of the rows has expired, the table is compacted into a new file
_index_bytes = weakref.WeakKeyDictionary[
    RowTable, int
]()  # for each table of this process, the memory that its index needs


class RowStore:
    """The rows of a table in memory-mapped files. Not thread-safe. Ids are int64 [n] on the CPU.

    If a process was killed during a step, reopening its ``directory`` completes or discards that step. Without a
    folder, the files are temporary. Methods that write raise HostError if the disk is full, and can be retried.
    """

    def __init__(self, spec: TableSpec, directory: Path | None = None) -> None:
        spec.check()
        if directory is not None:
            with suppress(OSError):  # opening the first file reports the error
                directory.mkdir(parents=True, exist_ok=True)
        self.table = RowTable(spec, directory)
        self.warnings = dict[str, row_warnings.RowWarning]()  # the first warning of each kind, by its ``what``
        self._update: RowUpdate | None = None
        self._merged: set[bytes] = set()  # fingerprints of snapshots whose id counts were already merged
        self._sample_at = _SAMPLE  # the number of records at which the store next looks for expired ones

    def __len__(self) -> int:
        """Returns the number of records. Expired ones count until their space is freed."""
        return self.table.head.rows

    @property
    def spec(self) -> TableSpec:
        return self.table.head.spec

    @property
    def applied(self) -> int:
        """The caller's number for the last applied step (see ``step``); 0 at first. ``restore`` does not change it."""
        return self.table.state.applied

    @property
    def steps(self) -> int:
        """How many steps the table has ever taken, including those before a ``restore``."""
        return self.table.head.steps

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        """Returns the values [n, width], and if ``spec.admit`` > 1 a mask of the ids without an unexpired row. Such ids
        get their initial values. Never creates a row or counts an id.
        """
        wanted = _array(ids)
        return self._read(wanted, self.table.locate(wanted))

    def read_changed(self, ids: Tensor, since: int) -> tuple[Tensor, Tensor, Tensor | None]:
        """Reads only the rows that may have changed since step ``since``.

        Returns ``(changed, *read(ids[changed]))``, where ``changed`` is a boolean mask over ``ids``.
        """
        wanted = _array(ids)
        places = self.table.locate(wanted)
        is_changed = self._is_changed(places, since)
        return torch.from_numpy(is_changed), *self._read(wanted[is_changed], places[is_changed])

    def _read(self, wanted: Array, places: Array) -> tuple[Tensor, Tensor | None]:
        spec, is_missing = self.spec, ~self._is_live(places)
        values = torch.empty(len(wanted), spec.width, dtype=DTYPES[spec.dtype])
        self.table.gather(places, HEADER_BYTES, values.view(torch.uint8).numpy())
        if len(missing := np.flatnonzero(is_missing)):
            values.index_copy_(0, torch.from_numpy(missing), lookup_kernels.initial_values(spec, wanted[missing]))
        return values, torch.from_numpy(is_missing) if spec.admit > 1 else None

    def _is_changed(self, places: Array, since: int) -> Array:
        state = self.table.state
        if since == self.steps or not state.restored_at <= since < self.steps:
            return np.full(len(places), since != self.steps)
        headers = self._headers(places)
        found = words(headers)[:, LAST_STEP] > since
        if self.spec.expires:
            then = replace(state.head, steps=since, time_s=0.0)  # the time of step ``since`` is not known
            found |= then.is_live(headers) & ~state.head.is_live(headers)
        return np.where(places < 0, since < state.dropped_at, found)

    def step(self, number: int, gradient: RowGradient, optimizer: RowOptimizer) -> None:
        """Atomically applies the gradient, counts the used ids and creates rows. Does nothing if step ``number`` has
        been applied already. Drops the gradient of an id that has still occurred fewer than ``admit`` times.
        """
        if number <= self.applied:
            return
        table, values = self.table, gradient.values.detach().to(DTYPES[self.spec.dtype]).contiguous()
        assert values.shape == (len(gradient.ids), self.spec.width), "a gradient has one row for each id"
        ids, counts = _stepped_first(gradient)
        update = self._prepare(optimizer)
        self._free_expired()
        head, places = table.head, table.locate(ids)
        is_new, counters = ~self._is_live(places), None
        if head.spec.admit > 1:
            before, counters = admission.count(table.sketch, ids[is_new], counts[is_new], head.spec.admit)
            if len(before):
                share = admission.early_share(table.sketch, ids[is_new], head.spec.admit)
                self._warn(row_warnings.of_admission(head.spec, share))
            counts, has_row = counts.copy(), ~is_new
            counts[is_new] += before
            has_row |= counts >= head.spec.admit
            if not has_row[: len(values)].all():
                values = values[torch.from_numpy(has_row[: len(values)])]
            ids, counts, places, is_new = ids[has_row], counts[has_row], places[has_row], is_new[has_row]
        records = table.gather(places, 0, table.stage(len(ids)))
        if len(new := np.flatnonzero(is_new)):
            lookup_kernels.scatter(records, new, self.new_records(ids[new]))
        scalars = update.apply(head, records[: len(values)], values)
        head = replace(head, steps=head.steps + 1, time_s=max(time.time(), head.time_s), scalars=scalars)
        words(records)[:, COUNT] += counts
        words(records)[:, LAST_STEP] = head.steps
        times(records)[:] = head.time_s
        table.commit(replace(table.state, head=head, applied=number), places, counters)
        self._check_memory()

    def _check_memory(self) -> None:
        if _index_bytes.get(self.table) != (needed := self.table.coming_index_bytes):
            _index_bytes[self.table] = needed
            self._warn(row_warnings.of_indexes(sum(_index_bytes.values()), cache_bytes()))

    def _warn(self, warning: row_warnings.RowWarning | None) -> None:
        if warning is not None:
            self.warnings.setdefault(warning.what, warning)

    def snapshot(self) -> RowSnapshot:
        """Returns the table as it is now, without copying rows. Steps may continue while the snapshot is read."""
        return self.table.snapshot()

    def restore(self, head: bytes, records: Array) -> None:
        """Loads a snapshot's unexpired records, overwriting rows with the same ids.

        Seed, columns, step count, scalar optimizer state and occurrence counters come from ``head``, the snapshot's
        metadata. Of several snapshots, the one with the most steps wins. Can be repeated, also after a kill. Raises
        ConfigError if the input is damaged or has another width or dtype.
        """
        saved, table = describe_head(head), self.table
        check_fit(self.spec, saved.spec)
        records = live_records(saved, records)
        if self.spec.admit > 1 and fingerprint(head) not in self._merged:
            admission.merge(table.sketch, counters_of(head))
            self._merged.add(fingerprint(head))
        new = replace(saved, spec=replace(self.spec, seed=saved.spec.seed))
        if table.state.restored_at == self.steps:  # a snapshot was already restored, and no step has followed
            new = replace(table.head if self.steps > saved.steps else new, time_s=max(new.time_s, table.head.time_s))
        table.set_head(new, restored_at=new.steps)
        records = new.layout.converted(live_records(replace(new, layout=saved.layout), records), saved.layout)
        ids = words(records)[:, ID]
        if (np.diff(np.sort(ids)) == 0).any():  # the last record of an id wins
            records = records[np.sort(len(ids) - 1 - np.unique(ids[::-1], return_index=True)[1])]
        self.put(records)

    def put(self, records: Array) -> None:
        """Adds or overwrites records in the table's layout, all or nothing. Their ids must be unique."""
        places = self.table.locate(words(records)[:, ID].copy())
        self.table.stage(len(records))[:] = records
        self.table.commit(self.table.state, places)

    def new_records(self, ids: Array) -> Array:
        """Returns the records of untrained rows."""
        records = self.table.head.layout.blank().repeat(len(ids), axis=0)
        if not len(ids):  # torch cannot view an empty tensor as bytes
            return records
        values = lookup_kernels.initial_values(self.spec, ids).view(torch.uint8).numpy()
        words(records)[:, ID] = ids
        records[:, HEADER_BYTES : HEADER_BYTES + values.shape[1]] = values
        return records

    def live_places(self, ids: Array) -> Array:
        """Returns the row number of each id's record, -1 if it has none or if the record has expired."""
        places = self.table.locate(ids)
        return np.where(self._is_live(places), places, -1)

    def drop_from_memory(self) -> None:
        """Writes all rows to the disk and frees their memory. If memory is short, the kernel does that itself."""
        self.table.drop_from_memory()

    def _headers(self, places: Array) -> Array:
        return self.table.gather(places, 0, np.zeros((len(places), HEADER_BYTES), np.uint8))

    def _is_live(self, places: Array) -> Array:
        exists: Array = places >= 0
        return exists & self.table.head.is_live(self._headers(places)) if self.spec.expires else exists

    def _prepare(self, optimizer: RowOptimizer) -> RowUpdate:
        """Adds the state that this optimizer needs, such as Adam's moments, to every stored row."""
        if self._update is None or self._update.kind is not optimizer.kind:
            self._update = RowUpdate(optimizer.kind)
        old = self.table.head
        head = self._update.prepare(optimizer.group, old)
        if head != old:
            self.table.set_head(head)
        return self._update

    def _free_expired(self) -> None:
        """Removes the expired records if a sample shows many. A sample is taken each time the table grows by an
        eighth.
        """
        if not self.spec.expires or len(self) < self._sample_at:
            return
        sample = np.random.default_rng(self.steps).integers(len(self), size=_SAMPLE)
        if 1 - self._is_live(sample).mean() >= _EXPIRED:
            with suppress(HostError):  # the disk is too full for the copy, but the step may still fit
                self.table.drop_expired()
        self._sample_at = max(_SAMPLE, len(self) * 9 // 8)


def _array(ids: Tensor) -> Array:
    assert ids.dtype == torch.int64, "ids and counts are int64"
    assert ids.dim() == 1, "ids and counts are vectors"
    return ids.contiguous().numpy()


def _stepped_first(gradient: RowGradient) -> tuple[Array, Array]:
    """Returns all looked-up ids and their counts. The ids with a gradient come first, in their given order."""
    ids, used, counts = _array(gradient.ids), _array(gradient.used), _array(gradient.counts)
    assert len(used) == len(counts), "each used id has a count"
    if np.array_equal(ids, used):
        return used, counts
    order = np.argsort(used, kind="stable")
    stepped = order[np.searchsorted(used[order], ids)]
    assert np.array_equal(used[stepped], ids), "each id with a gradient is among the used ids"
    is_other = np.ones(len(used), bool)
    is_other[stepped] = False
    order = np.concatenate([stepped, np.flatnonzero(is_other)])
    return used[order], counts[order]
