"""Collects the rows of any ``RowSource`` into tensors for ``state_dict()``. Large tensors are in files."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, optim

from paceline.core.memory import disk_tensors
from paceline.extensions.embeddings import admission
from paceline.extensions.embeddings.row_records import STATE, TableHead, counters_of, decode_records, describe_head
from paceline.extensions.embeddings.row_source import RowSource


def module_state(rows: RowSource) -> dict[str, Tensor]:
    """Returns "ids", "weight", "count", "last_step" and "last_time" of all unexpired rows, and the table's "seed",
    "steps" and "time". If ``admit`` > 1, "sketch" has the occurrence counters of ids without a row.
    """
    sketch = np.zeros(admission.size_of(rows.spec), np.uint8)
    found, heads = _collect(rows, lambda name: not name.startswith(STATE), sketch)
    found["seed"] = torch.tensor(heads[0].spec.seed)
    found["steps"] = torch.tensor(max(head.steps for head in heads))
    found["time"] = torch.tensor(max(head.time_s for head in heads), dtype=torch.float64)
    if len(sketch):
        found["sketch"] = torch.from_numpy(np.frombuffer(admission.encode(sketch), np.uint8).copy())
    return found


def optimizer_state(rows: RowSource, kind: type[optim.Optimizer]) -> dict[str, Any]:
    """Returns the optimizer's state of all live rows, in the order of ``module_state``, and its scalar state."""
    columns, heads = _collect(rows, lambda name: name.startswith(STATE), np.zeros(0, np.uint8))
    scalars = max(heads, key=lambda head: head.steps).scalars
    found: dict[str, Any] = {name.removeprefix(STATE): values for name, values in columns.items()}
    return found | {name: int(one) if kind is optim.SparseAdam else torch.tensor(one) for name, one in scalars.items()}


def _collect(
    rows: RowSource, is_wanted: Callable[[str], bool], sketch: np.ndarray[Any, Any]
) -> tuple[dict[str, Tensor], list[TableHead]]:
    """Returns the wanted columns of all rows, and each partition's metadata. Also merges the partitions' occurrence
    counters into ``sketch``, unless that array has length 0.
    """
    found: dict[str, Tensor] = {}
    heads, count, room = [], 0, len(rows)
    for head, pieces in rows.parts():
        heads.append(describe_head(head))
        if len(sketch):
            admission.merge(sketch, counters_of(head))
        room = max(room, count + heads[-1].rows)
        for name, empty in decode_records(head, np.zeros(0, np.uint8)).items():
            if is_wanted(name):
                found[name] = _resized(found.get(name, empty), room)
        for records in pieces:
            columns = decode_records(head, records)
            for name in columns.keys() & found.keys():
                found[name][count : count + len(columns[name])] = columns[name]
            count += len(columns["ids"])
    return {name: _resized(values, count) for name, values in found.items()}, heads


def _resized(values: Tensor, rows: int) -> Tensor:
    if len(values) == rows:
        return values
    new = disk_tensors.empty(torch.Size([rows, *values.shape[1:]]), values.dtype)
    new[: len(values)] = values[:rows]
    return new
