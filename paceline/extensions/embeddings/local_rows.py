"""The rows of one embedding in this process, and their optimizer's state."""

from __future__ import annotations

import time
import warnings
import weakref
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, optim

from paceline.errors import ConfigError
from paceline.extensions.embeddings import admission_sketch
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_records import (
    COUNT_FIELD,
    ID_FIELD,
    LAST_STEP_FIELD,
    WEIGHT_COLUMN,
    OptimizerStateColumn,
    last_use_times,
    view_records_as_int64,
)
from paceline.extensions.embeddings.row_store import RowGradient, RowOptimizerSpec, RowSnapshot, RowStore
from paceline.extensions.embeddings.row_warnings import WarningDeduplicator
from paceline.extensions.embeddings.table_spec import Array, TableSpec

# state_dict keys whose tensors have one entry per row.
PER_ROW_KEYS = ("ids", WEIGHT_COLUMN, "count", "last_step", "last_time")


class LocalRows:
    """Holds an embedding's rows and their optimizer state in this process, when no embedding servers are used."""

    def __init__(self, spec: TableSpec) -> None:
        self.store = RowStore(spec, None)
        # The optimizer whose state is stored with the rows.
        self._optimizer_ref: weakref.ref[optim.Optimizer] | None = None
        # Optimizers that stepped these rows earlier; their state was dropped when another optimizer took over.
        self._previous_optimizers: weakref.WeakSet[optim.Optimizer] = weakref.WeakSet()
        self._warning_deduplicator = WarningDeduplicator()

    @property
    def spec(self) -> TableSpec:
        return self.store.spec

    def __len__(self) -> int:
        return len(self.store)

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise ConfigError(
            "an Embedding cannot be copied or pickled: its rows are in a file",
            fix="load its state_dict() into a new module",
        )

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        return self.store.read(ids)

    def write(self, ids: Tensor, values: Tensor) -> None:
        """Sets the values [n, width] of the unique ``ids``, and creates their rows. For expiry, they are used now."""
        table = self.store.table
        for start in range(0, len(ids), chunk_rows := rows_per_chunk(table.metadata.record_layout.record_bytes)):
            chunk_ids = ids[start : start + chunk_rows].contiguous().numpy()
            records = table.gather_records(
                self.store.unexpired_row_indices(chunk_ids), 0, self.store.build_initial_records(chunk_ids)
            )
            view_records_as_int64(records)[:, LAST_STEP_FIELD] = table.metadata.num_steps
            last_use_times(records)[:] = max(time.time(), table.metadata.last_step_time_s)
            table.metadata.record_layout.column_views(records)[WEIGHT_COLUMN].copy_(
                values[start : start + chunk_rows].detach()
            )
            self.store.put_records(records)

    def iter_partitions(self) -> Iterator[tuple[bytes, Iterator[Array]]]:
        snapshot = self.store.snapshot()
        yield snapshot.encoded_metadata, _iter_snapshot_chunks(snapshot)

    def convert_dtype(self, dtype: torch.dtype) -> None:
        """Converts the rows and their optimizer state to this dtype, as after ``model.double()``."""
        metadata, dtype_name = self.store.table.metadata, str(dtype).removeprefix("torch.")
        if dtype_name != metadata.spec.dtype:
            spec = replace(metadata.spec, dtype=dtype_name)
            spec.validate()
            self.store.table.set_metadata(
                replace(metadata, spec=spec, record_layout=replace(metadata.record_layout, dtype=dtype_name))
            )

    # --- the optimizer ---

    def holds_state_of_optimizer(self, optimizer: optim.Optimizer) -> bool:
        return self._optimizer_ref is not None and self._optimizer_ref() is optimizer

    def step(self, gradient: RowGradient, optimizer: RowOptimizerSpec) -> None:
        self.store.apply_step(self.store.last_applied_step + 1, gradient, optimizer)
        for text in self._warning_deduplicator.format_new_warnings(
            f"Embedding({self.spec.embedding_dim})", self.store.warnings.values()
        ):
            warnings.warn(text.removeprefix("warning: "), stacklevel=4)  # points to the script's optimizer.step()

    def adopt_optimizer_state(self, optimizer: optim.Optimizer, weight: Tensor) -> None:
        """Makes this optimizer the owner of the state stored with the rows. State that the script has loaded into
        ``optimizer.state[weight]`` is moved there. Raises ConfigError if that state does not match the rows.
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
        metadata = self.store.table.metadata
        self.store.table.set_metadata(
            replace(
                metadata,
                record_layout=replace(metadata.record_layout, state_columns=(), optimizer_name=""),
                optimizer_scalars={},
            )
        )

    def _load_optimizer_state(
        self, optimizer_class: type, row_state: dict[str, Tensor], scalars: dict[str, float], initial_value: float
    ) -> None:
        """Stores loaded optimizer state with the rows. Each tensor in ``row_state`` has one row per stored row, in
        storage order, with or without the expired ones.
        """
        table, lengths = self.store.table, {len(values) for values in row_state.values()}
        includes_expired = lengths <= {len(self)}
        if not includes_expired and lengths != {
            num_live := sum(
                int(table.metadata.unexpired_mask(records_chunk).sum()) for _, records_chunk in table.iter_chunks()
            )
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
        layout = replace(table.metadata.record_layout, state_columns=state, optimizer_name=optimizer_class.__name__)
        table.set_metadata(replace(table.metadata, record_layout=layout, optimizer_scalars=scalars))
        num_copied = 0
        for _, chunk in table.iter_chunks() if row_state else ():
            records = chunk.copy() if includes_expired else chunk[table.metadata.unexpired_mask(chunk)]
            columns = layout.column_views(records)
            for name, values in row_state.items():
                columns[name].copy_(values[num_copied : num_copied + len(records)].detach())
            self.store.put_records(records)
            num_copied += len(records)

    # --- load_state_dict ---

    @classmethod
    def from_state_dict(cls, spec: TableSpec, saved: Mapping[str, Tensor], old_rows: LocalRows | None) -> LocalRows:
        """Builds the rows from a module's ``state_dict()``, in the saved order. Raises ValueError if an id occurs
        twice.

        As with any parameter, loading keeps the optimizer's state: it is copied from ``old_rows``, the old rows, by id.
        """
        rows = cls(replace(spec, seed=int(saved["seed"])))
        table = rows.store.table
        metadata = replace(table.metadata, num_steps=int(saved["steps"]), last_step_time_s=float(saved["time"]))
        if old_rows is not None:
            old_metadata = old_rows.store.table.metadata
            metadata = replace(
                metadata, record_layout=old_metadata.record_layout, optimizer_scalars=old_metadata.optimizer_scalars
            )
            rows._optimizer_ref, rows._previous_optimizers = old_rows._optimizer_ref, old_rows._previous_optimizers
        table.set_metadata(metadata)
        if spec.admission_threshold > 1 and "sketch" in saved:
            admission_sketch.merge_sketch(table.admission_counters, saved["sketch"].cpu().numpy().tobytes())
        for start in range(0, len(saved["ids"]), chunk_rows := rows_per_chunk(metadata.record_layout.record_bytes)):
            chunk = {name: saved[name][start : start + chunk_rows].detach().cpu() for name in PER_ROW_KEYS}
            ids, records = (
                chunk["ids"].contiguous().numpy(),
                metadata.record_layout.template_record().repeat(len(chunk["ids"]), axis=0),
            )
            if (np.diff(np.sort(ids)) == 0).any() or (table.find_row_indices(ids) >= 0).any():
                raise ValueError("has an id twice")
            if old_rows is not None:
                old_rows.store.table.gather_records(old_rows.store.unexpired_row_indices(ids), 0, records)
            for word, name in ((ID_FIELD, "ids"), (COUNT_FIELD, "count"), (LAST_STEP_FIELD, "last_step")):
                view_records_as_int64(records)[:, word] = chunk[name].numpy()
            last_use_times(records)[:] = chunk["last_time"].double().numpy()
            metadata.record_layout.column_views(records)[WEIGHT_COLUMN].copy_(chunk[WEIGHT_COLUMN])
            rows.store.put_records(records)
        return rows


def _iter_snapshot_chunks(snapshot: RowSnapshot) -> Iterator[Array]:
    try:
        while len(records := snapshot.read_next_records(rows_per_chunk(snapshot.record_bytes))):
            yield records
    finally:
        snapshot.close()
