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

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.errors import HostError
from paceline.extensions.embeddings import admission_sketch, lookup_kernels, row_warnings
from paceline.extensions.embeddings.row_gradient import RowGradient, average_gradients
from paceline.extensions.embeddings.row_records import (
    COUNT_FIELD,
    ID_FIELD,
    LAST_STEP_FIELD,
    RECORD_HEADER_BYTES,
    TableMetadata,
    decode_metadata,
    decode_records,
    extract_admission_counters,
    last_use_times,
    metadata_fingerprint,
    unexpired_records,
    view_records_as_int64,
)
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.row_table import RowTableFiles, check_spec_compatible
from paceline.extensions.embeddings.row_updates import (
    SUPPORTED_OPTIMIZERS,
    RowOptimizerSpec,
    RowUpdater,
    check_optimizer_supported,
)
from paceline.extensions.embeddings.table_spec import Array, TableSpec
from paceline.system.host_limits import page_cache_capacity_bytes

__all__ = [
    "RowStore",
    "RowGradient",
    "average_gradients",
    "RowOptimizerSpec",
    "SUPPORTED_OPTIMIZERS",
    "check_optimizer_supported",
    "RowSnapshot",
    "TableMetadata",
    "decode_records",
    "decode_metadata",
]

_EXPIRY_SAMPLE_ROWS = 512  # number of rows sampled to estimate which fraction of the table has expired
_COMPACTION_THRESHOLD = 1 / 3  # once this fraction of the rows has expired, the table is compacted into a new file
_index_bytes_by_table = weakref.WeakKeyDictionary[
    RowTableFiles, int
]()  # for each table of this process, the memory that its index needs


class RowStore:
    """The rows of a table in memory-mapped files. Not thread-safe. Ids are int64 [n] on the CPU.

    If a process was killed during a step, reopening its ``directory`` completes or discards that step. Without a
    directory, the files are temporary. Methods that write raise HostError if the disk is full, and can be retried.
    """

    def __init__(self, spec: TableSpec, directory: Path | None = None) -> None:
        spec.validate()
        if directory is not None:
            with suppress(OSError):  # opening the first file reports the error
                directory.mkdir(parents=True, exist_ok=True)
        self.table = RowTableFiles(spec, directory)
        self.warnings = dict[str, row_warnings.RowWarning]()  # the first warning of each kind, by its ``what``
        self._updater: RowUpdater | None = None
        # Fingerprints of snapshots whose id counts were already merged.
        self._merged_sketch_fingerprints: set[bytes] = set()
        # The number of records at which the store next looks for expired ones.
        self._num_rows_at_next_expiry_check = _EXPIRY_SAMPLE_ROWS

    def __len__(self) -> int:
        """Returns the number of records. Expired ones count until their space is freed."""
        return self.table.metadata.num_rows

    @property
    def spec(self) -> TableSpec:
        return self.table.metadata.spec

    @property
    def last_applied_step(self) -> int:
        """The caller's number for the last applied step (see ``apply_step``); 0 at first. ``restore`` does not change
        it."""
        return self.table.state.last_applied_step

    @property
    def num_steps(self) -> int:
        """How many steps the table has ever taken, including those before a ``restore``."""
        return self.table.metadata.num_steps

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        """Returns the values [n, width], and if ``spec.admit`` > 1 a mask of the ids without an unexpired row. Such ids
        get their initial values. Never creates a row or counts an id.
        """
        id_array = _as_int64_array(ids)
        return self._read_rows(id_array, self.table.find_row_indices(id_array))

    def read_rows_changed_since(self, ids: Tensor, since_step: int) -> tuple[Tensor, Tensor, Tensor | None]:
        """Reads only the rows that may have changed since step ``since_step``.

        Returns ``(changed, *read(ids[changed]))``, where ``changed`` is a boolean mask over ``ids``.
        """
        id_array = _as_int64_array(ids)
        row_indices = self.table.find_row_indices(id_array)
        is_changed = self._changed_mask(row_indices, since_step)
        return torch.from_numpy(is_changed), *self._read_rows(id_array[is_changed], row_indices[is_changed])

    def _read_rows(self, id_array: Array, row_indices: Array) -> tuple[Tensor, Tensor | None]:
        spec, is_missing = self.spec, ~self._unexpired_mask(row_indices)
        values = torch.empty(len(id_array), spec.embedding_dim, dtype=DTYPES_BY_NAME[spec.dtype])
        self.table.gather_records(row_indices, RECORD_HEADER_BYTES, values.view(torch.uint8).numpy())
        if len(missing := np.flatnonzero(is_missing)):
            values.index_copy_(0, torch.from_numpy(missing), lookup_kernels.initial_row_values(spec, id_array[missing]))
        return values, torch.from_numpy(is_missing) if spec.admission_threshold > 1 else None

    def _changed_mask(self, row_indices: Array, since_step: int) -> Array:
        state = self.table.state
        if since_step == self.num_steps or not state.restored_at <= since_step < self.num_steps:
            return np.full(len(row_indices), since_step != self.num_steps)
        headers = self._read_record_headers(row_indices)
        is_changed = view_records_as_int64(headers)[:, LAST_STEP_FIELD] > since_step
        if self.spec.has_expiry:
            # The time of step ``since_step`` is not known.
            old_metadata = replace(state.metadata, num_steps=since_step, last_step_time_s=0.0)
            is_changed |= old_metadata.unexpired_mask(headers) & ~state.metadata.unexpired_mask(headers)
        return np.where(row_indices < 0, since_step < state.last_compaction_step, is_changed)

    def apply_step(self, step: int, gradient: RowGradient, optimizer: RowOptimizerSpec) -> None:
        """Atomically applies the gradient, counts the used ids and creates rows. Does nothing if step ``step`` has
        been applied already. Drops the gradient of an id that has still occurred fewer than ``admit`` times.
        """
        if step <= self.last_applied_step:
            return
        table, values = self.table, gradient.values.detach().to(DTYPES_BY_NAME[self.spec.dtype]).contiguous()
        assert values.shape == (len(gradient.ids), self.spec.embedding_dim), "a gradient has one row for each id"
        ids, counts = _order_gradient_ids_first(gradient)
        updater = self._prepare_updater(optimizer)
        self._maybe_drop_expired()
        metadata, row_indices = table.metadata, table.find_row_indices(ids)
        is_new, counters = ~self._unexpired_mask(row_indices), None
        if metadata.spec.admission_threshold > 1:
            earlier_counts, counters = admission_sketch.estimate_counts_and_updates(
                table.admission_counters, ids[is_new], counts[is_new], metadata.spec.admission_threshold
            )
            if len(earlier_counts):
                early_rate = admission_sketch.early_admission_rate(
                    table.admission_counters, ids[is_new], metadata.spec.admission_threshold
                )
                self._record_warning(row_warnings.early_admission_warning(metadata.spec, early_rate))
            counts, has_row = counts.copy(), ~is_new
            counts[is_new] += earlier_counts
            has_row |= counts >= metadata.spec.admission_threshold
            if not has_row[: len(values)].all():
                values = values[torch.from_numpy(has_row[: len(values)])]
            ids, counts, row_indices, is_new = ids[has_row], counts[has_row], row_indices[has_row], is_new[has_row]
        records = table.gather_records(row_indices, 0, table.staging_buffer(len(ids)))
        if len(new_rows := np.flatnonzero(is_new)):
            lookup_kernels.scatter_records(records, new_rows, self.build_initial_records(ids[new_rows]))
        scalars = updater.apply_step(metadata, records[: len(values)], values)
        metadata = replace(
            metadata,
            num_steps=metadata.num_steps + 1,
            last_step_time_s=max(time.time(), metadata.last_step_time_s),
            optimizer_scalars=scalars,
        )
        view_records_as_int64(records)[:, COUNT_FIELD] += counts
        view_records_as_int64(records)[:, LAST_STEP_FIELD] = metadata.num_steps
        last_use_times(records)[:] = metadata.last_step_time_s
        table.commit(replace(table.state, metadata=metadata, last_applied_step=step), row_indices, counters)
        self._warn_if_index_outgrows_memory()

    def _warn_if_index_outgrows_memory(self) -> None:
        if _index_bytes_by_table.get(self.table) != (index_bytes := self.table.projected_index_bytes):
            _index_bytes_by_table[self.table] = index_bytes
            self._record_warning(
                row_warnings.index_memory_warning(sum(_index_bytes_by_table.values()), page_cache_capacity_bytes())
            )

    def _record_warning(self, warning: row_warnings.RowWarning | None) -> None:
        if warning is not None:
            self.warnings.setdefault(warning.what, warning)

    def snapshot(self) -> RowSnapshot:
        """Returns the table as it is now, without copying rows. Steps may continue while the snapshot is read."""
        return self.table.snapshot()

    def restore(self, encoded_metadata: bytes, records: Array) -> None:
        """Loads a snapshot's unexpired records, overwriting rows with the same ids.

        Seed, columns, step count, scalar optimizer state and occurrence counters come from ``encoded_metadata``, the
        snapshot's metadata. Of several snapshots, the one with the most steps wins. Can be repeated, also after a kill.
        Raises ConfigError if the input is damaged or has another width or dtype.
        """
        saved, table = decode_metadata(encoded_metadata), self.table
        check_spec_compatible(self.spec, saved.spec)
        records = unexpired_records(saved, records)
        if (
            self.spec.admission_threshold > 1
            and metadata_fingerprint(encoded_metadata) not in self._merged_sketch_fingerprints
        ):
            admission_sketch.merge_sketch(table.admission_counters, extract_admission_counters(encoded_metadata))
            self._merged_sketch_fingerprints.add(metadata_fingerprint(encoded_metadata))
        metadata = replace(saved, spec=replace(self.spec, seed=saved.spec.seed))
        if table.state.restored_at == self.num_steps:  # a snapshot was already restored, and no step has followed
            metadata = replace(
                table.metadata if self.num_steps > saved.num_steps else metadata,
                last_step_time_s=max(metadata.last_step_time_s, table.metadata.last_step_time_s),
            )
        table.set_metadata(metadata, restored_at=metadata.num_steps)
        records = metadata.record_layout.convert_records(
            unexpired_records(replace(metadata, record_layout=saved.record_layout), records), saved.record_layout
        )
        ids = view_records_as_int64(records)[:, ID_FIELD]
        if (np.diff(np.sort(ids)) == 0).any():  # the last record of an id wins
            records = records[np.sort(len(ids) - 1 - np.unique(ids[::-1], return_index=True)[1])]
        self.put_records(records)

    def put_records(self, records: Array) -> None:
        """Adds or overwrites records in the table's layout, all or nothing. Their ids must be unique."""
        row_indices = self.table.find_row_indices(view_records_as_int64(records)[:, ID_FIELD].copy())
        self.table.staging_buffer(len(records))[:] = records
        self.table.commit(self.table.state, row_indices)

    def build_initial_records(self, ids: Array) -> Array:
        records = self.table.metadata.record_layout.template_record().repeat(len(ids), axis=0)
        if not len(ids):  # torch cannot view an empty tensor as bytes
            return records
        values = lookup_kernels.initial_row_values(self.spec, ids).view(torch.uint8).numpy()
        view_records_as_int64(records)[:, ID_FIELD] = ids
        records[:, RECORD_HEADER_BYTES : RECORD_HEADER_BYTES + values.shape[1]] = values
        return records

    def unexpired_row_indices(self, ids: Array) -> Array:
        """Returns the row number of each id's record, -1 if it has none or if the record has expired."""
        row_indices = self.table.find_row_indices(ids)
        return np.where(self._unexpired_mask(row_indices), row_indices, -1)

    def drop_from_memory(self) -> None:
        """Writes all rows to the disk and frees their memory. If memory is short, the kernel does that itself."""
        self.table.drop_from_memory()

    def _read_record_headers(self, row_indices: Array) -> Array:
        return self.table.gather_records(row_indices, 0, np.zeros((len(row_indices), RECORD_HEADER_BYTES), np.uint8))

    def _unexpired_mask(self, row_indices: Array) -> Array:
        exists: Array = row_indices >= 0
        return (
            exists & self.table.metadata.unexpired_mask(self._read_record_headers(row_indices))
            if self.spec.has_expiry
            else exists
        )

    def _prepare_updater(self, optimizer: RowOptimizerSpec) -> RowUpdater:
        """Adds the state that this optimizer needs, such as Adam's moments, to every stored row."""
        if self._updater is None or self._updater.optimizer_class is not optimizer.optimizer_class:
            self._updater = RowUpdater(optimizer.optimizer_class)
        old_metadata = self.table.metadata
        metadata = self._updater.prepare_step(optimizer.hyperparameters, old_metadata)
        if metadata != old_metadata:
            self.table.set_metadata(metadata)
        return self._updater

    def _maybe_drop_expired(self) -> None:
        """Removes the expired records if a sample shows many. A sample is taken each time the table grows by an
        eighth.
        """
        if not self.spec.has_expiry or len(self) < self._num_rows_at_next_expiry_check:
            return
        sample = np.random.default_rng(self.num_steps).integers(len(self), size=_EXPIRY_SAMPLE_ROWS)
        if 1 - self._unexpired_mask(sample).mean() >= _COMPACTION_THRESHOLD:
            with suppress(HostError):  # the disk is too full for the copy, but the step may still fit
                self.table.compact_without_expired_rows()
        self._num_rows_at_next_expiry_check = max(_EXPIRY_SAMPLE_ROWS, len(self) * 9 // 8)


def _as_int64_array(ids: Tensor) -> Array:
    assert ids.dtype == torch.int64, "ids and counts are int64"
    assert ids.dim() == 1, "ids and counts are vectors"
    return ids.contiguous().numpy()


def _order_gradient_ids_first(gradient: RowGradient) -> tuple[Array, Array]:
    """Returns all looked-up ids and their counts. The ids with a gradient come first, in their given order."""
    ids, lookup_ids, counts = (
        _as_int64_array(gradient.ids),
        _as_int64_array(gradient.lookup_ids),
        _as_int64_array(gradient.lookup_counts),
    )
    assert len(lookup_ids) == len(counts), "each used id has a count"
    if np.array_equal(ids, lookup_ids):
        return lookup_ids, counts
    order = np.argsort(lookup_ids, kind="stable")
    stepped = order[np.searchsorted(lookup_ids[order], ids)]
    assert np.array_equal(lookup_ids[stepped], ids), "each id with a gradient is among the used ids"
    is_other = np.ones(len(lookup_ids), bool)
    is_other[stepped] = False
    order = np.concatenate([stepped, np.flatnonzero(is_other)])
    return lookup_ids[order], counts[order]
