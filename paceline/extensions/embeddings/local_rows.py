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
from paceline.extensions.embeddings import admission
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_files import piece_rows
from paceline.extensions.embeddings.row_records import COUNT, ID, LAST_STEP, VALUES, StateColumn, times, words
from paceline.extensions.embeddings.row_store import RowGradient, RowOptimizer, RowSnapshot, RowStore
from paceline.extensions.embeddings.row_warnings import WarnedOnce
from paceline.extensions.embeddings.table_spec import Array, TableSpec

BY_ROW = ("ids", VALUES, "count", "last_step", "last_time")  # state_dict keys whose tensors have one entry per row


class LocalRows:
    """Holds an embedding's rows and their optimizer state in this process, when no row servers are used."""

    def __init__(self, spec: TableSpec) -> None:
        self.store = RowStore(spec, None)
        self._optimizer: weakref.ref[optim.Optimizer] | None = None  # the optimizer whose state is stored with the rows
        # Optimizers that stepped these rows earlier; their state was dropped when another optimizer took over.
        self._before: weakref.WeakSet[optim.Optimizer] = weakref.WeakSet()
        self._warned = WarnedOnce()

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
        for start in range(0, len(ids), count := piece_rows(table.head.layout.size_bytes)):
            some = ids[start : start + count].contiguous().numpy()
            records = table.gather(self.store.live_places(some), 0, self.store.new_records(some))
            words(records)[:, LAST_STEP] = table.head.steps
            times(records)[:] = max(time.time(), table.head.time_s)
            table.head.layout.columns(records)[VALUES].copy_(values[start : start + count].detach())
            self.store.put(records)

    def parts(self) -> Iterator[tuple[bytes, Iterator[Array]]]:
        snapshot = self.store.snapshot()
        yield snapshot.head, _pieces(snapshot)

    def convert(self, dtype: torch.dtype) -> None:
        """Converts the rows and their optimizer state to this dtype, as after ``model.double()``."""
        head, name = self.store.table.head, str(dtype).removeprefix("torch.")
        if name != head.spec.dtype:
            spec = replace(head.spec, dtype=name)
            spec.check()
            self.store.table.set_head(replace(head, spec=spec, layout=replace(head.layout, dtype=name)))

    # --- the optimizer ---

    def has_state_of(self, optimizer: optim.Optimizer) -> bool:
        return self._optimizer is not None and self._optimizer() is optimizer

    def step(self, gradient: RowGradient, optimizer: RowOptimizer) -> None:
        self.store.step(self.store.applied + 1, gradient, optimizer)
        for text in self._warned.new(f"Embedding({self.spec.width})", self.store.warnings.values()):
            warnings.warn(text.removeprefix("warning: "), stacklevel=4)  # points to the script's optimizer.step()

    def adopt_state(self, optimizer: optim.Optimizer, weight: Tensor) -> None:
        """Makes this optimizer the owner of the state stored with the rows. State that the script has loaded into
        ``optimizer.state[weight]`` is moved there. Raises ConfigError if that state does not match the rows.
        """
        self.convert(weight.dtype)
        if not self.has_state_of(optimizer):
            self._change_optimizer(optimizer)
        state = optimizer.state.get(weight, {})
        given = {name: value for name, value in state.items() if isinstance(value, Tensor) and value.dim() == 2}
        scalars = {name: float(value) for name, value in state.items() if name not in given and value is not None}
        # Ignore state whose step count is 0: Adagrad's constructor created it, the script did not load it.
        if (given or scalars) and scalars.get("step") != 0:
            group = next(one for one in optimizer.param_groups if any(weight is its for its in one["params"]))
            self._take_state(type(optimizer), given, scalars, float(group.get("initial_accumulator_value", 0.0)))
        elif state:
            self.drop_state()
        optimizer.state.pop(weight, None)

    def _change_optimizer(self, optimizer: optim.Optimizer) -> None:
        if optimizer in self._before:
            raise ConfigError(
                "two optimizers step the same Embedding in turn; its rows can hold the state of only one",
                fix="give the Embedding's parameters to one optimizer",
            )
        if self._optimizer is not None:
            self.drop_state()
            if (before := self._optimizer()) is not None:
                self._before.add(before)
        self._optimizer = weakref.ref(optimizer)

    def drop_state(self) -> None:
        """Removes the optimizer's state from all rows."""
        head = self.store.table.head
        self.store.table.set_head(replace(head, layout=replace(head.layout, state=(), optimizer=""), scalars={}))

    def _take_state(self, kind: type, given: dict[str, Tensor], scalars: dict[str, float], start: float) -> None:
        """Stores loaded optimizer state with the rows. Each tensor in ``given`` has one row per stored row, in storage
        order, with or without the expired ones.
        """
        table, lengths = self.store.table, {len(values) for values in given.values()}
        has_all = lengths <= {len(self)}
        if not has_all and lengths != {live := sum(int(table.head.is_live(some).sum()) for _, some in table.pieces())}:
            raise ConfigError(
                f"the optimizer has loaded state of {max(lengths):,} rows, and the Embedding has {live:,}",
                why="the model and its optimizer were saved at different moments, or only one of them was loaded",
                fix="load both: model.load_state_dict(...), then optimizer.load_state_dict(...)",
            )
        width = 1 if kind is RowAdagrad else self.spec.width
        if wrong := {values.shape[1] for values in given.values()} - {width}:
            raise ConfigError(
                f"the optimizer has loaded state with {max(wrong)} values a row; {kind.__name__} needs {width}",
                fix="load the state that the same optimizer class has saved for this Embedding",
            )
        state = tuple(StateColumn(name, values.shape[1], start) for name, values in given.items())
        layout = replace(table.head.layout, state=state, optimizer=kind.__name__)
        table.set_head(replace(table.head, layout=layout, scalars=scalars))
        done = 0
        for _, piece in table.pieces() if given else ():
            records = piece.copy() if has_all else piece[table.head.is_live(piece)]
            columns = layout.columns(records)
            for name, values in given.items():
                columns[name].copy_(values[done : done + len(records)].detach())
            self.store.put(records)
            done += len(records)

    # --- load_state_dict ---

    @classmethod
    def loaded(cls, spec: TableSpec, saved: Mapping[str, Tensor], before: LocalRows | None) -> LocalRows:
        """Builds the rows from a module's ``state_dict()``, in the saved order. Raises ValueError if an id occurs
        twice.

        As with any parameter, loading keeps the optimizer's state: it is copied from ``before``, the old rows, by id.
        """
        rows = cls(replace(spec, seed=int(saved["seed"])))
        table = rows.store.table
        head = replace(table.head, steps=int(saved["steps"]), time_s=float(saved["time"]))
        if before is not None:
            old = before.store.table.head
            head = replace(head, layout=old.layout, scalars=old.scalars)
            rows._optimizer, rows._before = before._optimizer, before._before
        table.set_head(head)
        if spec.admit > 1 and "sketch" in saved:
            admission.merge(table.sketch, saved["sketch"].cpu().numpy().tobytes())
        for start in range(0, len(saved["ids"]), count := piece_rows(head.layout.size_bytes)):
            some = {name: saved[name][start : start + count].detach().cpu() for name in BY_ROW}
            ids, records = some["ids"].contiguous().numpy(), head.layout.blank().repeat(len(some["ids"]), axis=0)
            if (np.diff(np.sort(ids)) == 0).any() or (table.locate(ids) >= 0).any():
                raise ValueError("has an id twice")
            if before is not None:
                before.store.table.gather(before.store.live_places(ids), 0, records)
            for word, name in ((ID, "ids"), (COUNT, "count"), (LAST_STEP, "last_step")):
                words(records)[:, word] = some[name].numpy()
            times(records)[:] = some["last_time"].double().numpy()
            head.layout.columns(records)[VALUES].copy_(some[VALUES])
            rows.store.put(records)
        return rows


def _pieces(snapshot: RowSnapshot) -> Iterator[Array]:
    try:
        while len(records := snapshot.take(piece_rows(snapshot.record_bytes))):
            yield records
    finally:
        snapshot.close()
