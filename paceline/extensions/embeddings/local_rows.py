"""The rows of one embedding in this process, and their optimizer's state.

Each table begins with a store of its own. Tables that are stepped together and differ only in their seeds then move to
one store, a *group*, so that a step costs the same few calls for all. A group's columns never change: a table that
needs others leaves first. That copies its rows, as changing their columns does anyway.
"""

from __future__ import annotations

import time
import warnings
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NoReturn

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, optim

from paceline.errors import WARNING_PREFIX, ConfigError, HostError
from paceline.extensions.embeddings import admission_sketch, lookup_kernels
from paceline.extensions.embeddings.lookups import Lookup, read_lookup
from paceline.extensions.embeddings.record_log import LIVE_BIT
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_gradient import TableGradient, join_tables
from paceline.extensions.embeddings.row_records import (
    COUNT_FIELD,
    ID_FIELD,
    LAST_STEP_FIELD,
    WEIGHT_COLUMN,
    OptimizerStateColumn,
    RecordLayout,
    TableMetadata,
    last_use_times,
    view_records_as_int64,
)
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.row_store import RowStore, look_up_directly, take_snapshots
from paceline.extensions.embeddings.row_updates import RowOptimizerSpec
from paceline.extensions.embeddings.row_warnings import WarningDeduplicator
from paceline.extensions.embeddings.table_spec import Array, TableSpec

# state_dict keys whose tensors have one entry per row.
PER_ROW_KEYS = ("ids", WEIGHT_COLUMN, "count", "last_step", "last_time")
_MAX_GROUP_TABLES = LIVE_BIT  # a record's tag has its table's number below this bit


class LocalRows:
    """Holds an embedding's rows and their optimizer state in this process, when no embedding servers are used."""

    def __init__(self, spec: TableSpec) -> None:
        self.store = RowStore([spec])
        self._table = 0  # the table's number in ``store``
        # The optimizer whose state is stored with the rows.
        self._optimizer_ref: weakref.ref[optim.Optimizer] | None = None
        # Optimizers that stepped these rows earlier; their state was dropped when another optimizer took over.
        self._previous_optimizers: weakref.WeakSet[optim.Optimizer] = weakref.WeakSet()
        self._warning_deduplicator = WarningDeduplicator()

    @property
    def spec(self) -> TableSpec:
        return self.metadata.spec

    @property
    def metadata(self) -> TableMetadata:
        return self.store.metadata(self._table)

    def __len__(self) -> int:
        return self.store.files.state.num_rows[self._table]

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise ConfigError(
            "an Embedding cannot be copied or pickled: its rows are in mapped files",
            fix="load its state_dict() into a new module",
        )

    def look_up(self, ids: Tensor) -> Lookup:
        self.store.files.refresh()  # in a process that the script has forked
        return look_up_directly([self.store], self._table, ids) or read_lookup(ids, self.read)

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        keys = self._keys(ids)
        self.store.files.refresh()  # in a process that the script has forked
        self.store.files.read_ahead(*keys)
        values, is_missing = self.store.read(*keys)
        return values, torch.from_numpy(is_missing) if self.store.files.admission_counters.size else None

    def write(self, ids: Tensor, values: Tensor) -> None:
        """Sets the values [n, width] of the unique ``ids``, and creates their rows. Resets their expiry.

        The other rows keep their order, because loaded optimizer state is matched to rows by position."""
        metadata = self.metadata
        _, id_array = self._keys(ids)
        layout = metadata.record_layout
        order = id_array.argsort()
        is_written = np.zeros(len(ids), bool)
        sorted_ids = id_array[order]

        def new_records(positions: Array) -> Array:
            records = self._records_or_initial(ids[positions])
            view_records_as_int64(records)[:, LAST_STEP_FIELD] = metadata.num_steps
            last_use_times(records)[:] = max(time.time(), metadata.last_step_time_s)
            layout.column_views(records)[WEIGHT_COLUMN].copy_(values[positions].detach())
            is_written[positions] = True
            return records

        def overwrite(records: Array) -> Array:
            stored_ids = view_records_as_int64(records)[:, ID_FIELD]
            positions = order[sorted_ids.searchsorted(stored_ids).clip(max=len(ids) - 1)]
            is_given = id_array[positions] == stored_ids
            records[is_given] = new_records(positions[is_given])
            return records

        if self.store.files.would_move(*self._keys(ids)):
            self._leave_group()
            self.store.files.rewrite(self.store.files.state, overwrite)
        remaining = np.flatnonzero(~is_written)
        chunk_rows = rows_per_chunk(layout.record_bytes)
        for start in range(0, len(remaining), chunk_rows):
            self.store.put_records(self._table, new_records(remaining[start : start + chunk_rows]))

    def _records_or_initial(self, ids: Tensor) -> Array:
        records = np.empty((len(ids), self.store.files.log.record_bytes), np.uint8)
        self.store.files.read_ahead(*self._keys(ids))
        self.store.gather_records(*self._keys(ids), records)
        return records

    def _keys(self, ids: Tensor) -> tuple[Array, Array]:
        return np.full(len(ids), self._table, np.uint8), ids.contiguous().numpy()

    def restore(self, encoded_metadata: bytes, records: Array) -> None:
        """See ``RowStore.restore``."""
        self._leave_group()
        self.store.restore(self._table, encoded_metadata, records)

    def iter_partitions(self) -> Iterator[tuple[bytes, Iterator[Array]]]:
        (snapshot,) = take_snapshots([self.store], [self._table])
        yield snapshot.encoded_metadata, _iter_snapshot_chunks(snapshot)

    def convert_dtype(self, dtype: torch.dtype) -> None:
        """Converts the rows and their optimizer state to this dtype, as after ``model.double()``."""
        layout = self.store.files.state.layout
        dtype_name = str(dtype).removeprefix("torch.")
        if dtype_name != layout.dtype:
            replace(self.spec, dtype=dtype_name).validate()
            self._set_layout(replace(layout, dtype=dtype_name))

    # --- groups ---

    @property
    def _is_grouped(self) -> bool:
        return len(self.store.files.state.tables) > 1

    def _set_layout(self, layout: RecordLayout) -> None:
        if not layout.is_binary_compatible(self.store.files.state.layout):
            self._leave_group()
        self.store.set_layout(layout)

    def _leave_group(self) -> None:
        """The old records take their space until the group's last table has left."""
        if self._is_grouped:
            self._move_to(RowStore([self.spec]), 0)

    def _move_to(self, store: RowStore, table: int) -> None:
        store.copy_table(table, self.store, self._table)
        self.store = store
        self._table = table

    # --- the optimizer ---

    def holds_state_of_optimizer(self, optimizer: optim.Optimizer) -> bool:
        return self._optimizer_ref is not None and self._optimizer_ref() is optimizer

    def _take_new_warnings(self) -> list[str]:
        state = self.store.files.state
        own = [warning for table, warning in state.warnings if table == self._table]
        name = f"Embedding({state.layout.embedding_dim})"
        return self._warning_deduplicator.format_new_warnings(name, own) if own else []

    def adopt_optimizer_state(self, optimizer: optim.Optimizer, weight: Tensor) -> None:
        """Makes this optimizer the owner of the state stored with the rows. State that the script has loaded into
        ``optimizer.state[weight]`` is moved into the rows. Raises ConfigError if that state does not match the rows.
        """
        self.convert_dtype(weight.dtype)
        if not self.holds_state_of_optimizer(optimizer):
            self._switch_owning_optimizer(optimizer)
        state = optimizer.state.get(weight, {})
        row_state = {name: value for name, value in state.items() if isinstance(value, Tensor) and value.dim() == 2}
        scalars = {name: float(value) for name, value in state.items() if name not in row_state and value is not None}
        # Ignore state whose step count is 0: Adagrad's constructor created it, the script did not load it.
        if (row_state or scalars) and scalars.get("step") != 0:
            group = next(
                candidate
                for candidate in optimizer.param_groups
                if any(weight is parameter for parameter in candidate["params"])
            )
            self._load_optimizer_state(
                type(optimizer), row_state, scalars, float(group.get("initial_accumulator_value", 0.0))
            )
        elif state:
            self.drop_optimizer_state()
        optimizer.state.pop(weight, None)

    def _switch_owning_optimizer(self, optimizer: optim.Optimizer) -> None:
        if optimizer in self._previous_optimizers:
            raise ConfigError(
                "two optimizers step the same Embedding in turn; its rows can hold the state of only one",
                fix="give the Embedding's parameters to one optimizer",
            )
        if self._optimizer_ref is not None:
            self.drop_optimizer_state()
            if (previous := self._optimizer_ref()) is not None:
                self._previous_optimizers.add(previous)
        self._optimizer_ref = weakref.ref(optimizer)

    def drop_optimizer_state(self) -> None:
        self._set_layout(RecordLayout(self.spec.embedding_dim, self.spec.dtype))
        self.store.update_table_state(self._table, optimizer_scalars={})

    def _load_optimizer_state(
        self, optimizer_class: type, row_state: dict[str, Tensor], scalars: dict[str, float], initial_value: float
    ) -> None:
        """Stores loaded optimizer state with the rows. Each tensor in ``row_state`` has one row per stored row, in
        storage order, with or without the expired ones.
        """
        self._leave_group()
        files = self.store.files
        metadata = self.metadata
        lengths = {len(values) for values in row_state.values()}
        includes_expired = lengths <= {len(self)}
        if not includes_expired and lengths != {
            num_live := sum(int(metadata.unexpired_mask(records).sum()) for _, records in files.iter_chunks())
        }:
            raise ConfigError(
                f"the optimizer has loaded state of {max(lengths):,} rows, and the Embedding has {num_live:,}",
                why="the model and its optimizer were saved at different moments, or only one of them was loaded",
                fix="load both: model.load_state_dict(...), then optimizer.load_state_dict(...)",
            )
        width = 1 if optimizer_class is RowAdagrad else self.spec.embedding_dim
        if wrong_widths := {values.shape[1] for values in row_state.values()} - {width}:
            raise ConfigError(
                f"the optimizer has loaded state with {max(wrong_widths)} values a row; {optimizer_class.__name__} "
                f"needs {width}",
                fix="load the state that the same optimizer class has saved for this Embedding",
            )
        state = tuple(OptimizerStateColumn(name, values.shape[1], initial_value) for name, values in row_state.items())
        layout = replace(metadata.record_layout, state_columns=state, optimizer_name=optimizer_class.__name__)
        num_copied = 0

        def add_state(records: Array) -> Array:
            nonlocal num_copied
            records = layout.convert_records(records, metadata.record_layout)
            has_state = np.ones(len(records), bool) if includes_expired else metadata.unexpired_mask(records)
            columns = layout.column_views(records)
            mask = torch.from_numpy(has_state)
            stop = int(has_state.sum())
            for name, values in row_state.items():
                columns[name][mask] = values[num_copied : num_copied + stop].detach().to(columns[name])
            num_copied += stop
            return records

        files.rewrite(replace(files.state, layout=layout), add_state)
        self.store.update_table_state(self._table, optimizer_scalars=scalars)

    # --- load_state_dict ---

    @classmethod
    def from_state_dict(cls, spec: TableSpec, saved: Mapping[str, Tensor], old_rows: LocalRows | None) -> LocalRows:
        """Builds the rows from a module's ``state_dict()``, in the saved order. Raises ValueError if an id occurs
        twice.

        As with any parameter, loading keeps the optimizer's state: the state is copied from ``old_rows`` by id.
        """
        rows = cls(replace(spec, seed=int(saved["seed"])))
        store = rows.store
        store.update_table_state(0, num_steps=int(saved["steps"]), last_step_time_s=float(saved["time"]))
        if old_rows is not None:
            store.set_layout(old_rows.metadata.record_layout)
            store.update_table_state(0, optimizer_scalars=old_rows.metadata.optimizer_scalars)
            rows._optimizer_ref = old_rows._optimizer_ref
            rows._previous_optimizers = old_rows._previous_optimizers
        if spec.admission_threshold > 1 and "sketch" in saved:
            admission_sketch.merge_sketch(store.files.admission_counters[0], saved["sketch"].cpu().numpy().tobytes())
        layout = rows.metadata.record_layout
        for start in range(0, len(saved["ids"]), chunk_rows := rows_per_chunk(layout.record_bytes)):
            chunk = {name: saved[name][start : start + chunk_rows].detach().cpu() for name in PER_ROW_KEYS}
            if len(lookup_kernels.unique_keys(*rows._keys(chunk["ids"]))[0]) < len(chunk["ids"]):
                raise ValueError("has an id twice")
            records = (rows if old_rows is None else old_rows)._records_or_initial(chunk["ids"])
            for word, name in ((ID_FIELD, "ids"), (COUNT_FIELD, "count"), (LAST_STEP_FIELD, "last_step")):
                view_records_as_int64(records)[:, word] = chunk[name].numpy()
            last_use_times(records)[:] = chunk["last_time"].double().numpy()
            layout.column_views(records)[WEIGHT_COLUMN].copy_(chunk[WEIGHT_COLUMN])
            store.put_records(0, records)
        if len(rows) < len(saved["ids"]):
            raise ValueError("has an id twice")
        return rows


def step_tables(gradients: Mapping[LocalRows, TableGradient], optimizer: RowOptimizerSpec) -> None:
    """Steps tables of one parameter group, and then groups those that are alike. Raises HostError."""
    for members in _group_by(gradients, lambda rows: rows.store):
        if members[0]._is_grouped and not members[0].store.has_columns_for(optimizer):
            for rows in members:
                rows._leave_group()
    for members in _group_by(gradients, lambda rows: rows.store):
        by_table = {rows._table: gradients[rows] for rows in members}
        step = members[0].store.last_applied_step + 1
        members[0].store.apply_step(step, join_tables(by_table), dict.fromkeys(by_table, optimizer))
    for rows in gradients:
        for text in rows._take_new_warnings():
            warnings.warn(text.removeprefix(WARNING_PREFIX), stacklevel=4)  # points to the script's optimizer.step()
    with suppress(HostError):  # the step is applied, and a table that cannot move stays where it is
        _form_groups([rows for rows in gradients if not rows._is_grouped])


def _form_groups(tables: Iterable[LocalRows]) -> None:
    for similar in _group_by(tables, lambda rows: (replace(rows.spec, seed=0), rows.store.files.state.layout)):
        for start in range(0, len(similar) - 1, _MAX_GROUP_TABLES):
            members = similar[start : start + _MAX_GROUP_TABLES]
            store = RowStore([rows.spec for rows in members])
            for table, rows in enumerate(members):
                rows._move_to(store, table)


def _group_by(tables: Iterable[LocalRows], key: Callable[[LocalRows], Hashable]) -> list[list[LocalRows]]:
    groups = dict[Hashable, list[LocalRows]]()
    for rows in tables:
        groups.setdefault(key(rows), []).append(rows)
    return [*groups.values()]


def _iter_snapshot_chunks(snapshot: RowSnapshot) -> Iterator[Array]:
    try:
        while len(records := snapshot.read_next_records(rows_per_chunk(snapshot.record_bytes))):
            yield records
    finally:
        snapshot.close()
