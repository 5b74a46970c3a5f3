"""Groups tables that share a store, and splits each group's keys and gradient by server and partition."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.extensions.embeddings import lookup_kernels
from paceline.extensions.embeddings.row_gradient import RowGradient
from paceline.extensions.embeddings.servers.embedding_messages import MAX_GROUP_TABLES, GradientPiece
from paceline.extensions.embeddings.servers.tensor_encoding import encode_keys, tensor_to_bytes
from paceline.extensions.embeddings.table_spec import TableSpec


class TableGroup(NamedTuple):
    group_id: int
    table_ids: list[int]
    spec: TableSpec  # the settings that all tables of the group share; only their seeds differ


def divide_into_groups(tables: Mapping[int, tuple[TableSpec, int]], first_group_id: int) -> list[TableGroup]:
    """Groups one optimizer's tables by parameter group and spec, ignoring the seed. ``tables``: table's number ->
    (spec, index of its parameter group)."""
    tables_by_settings = dict[tuple[TableSpec, int], list[int]]()
    for table, (spec, param_group) in tables.items():
        tables_by_settings.setdefault((replace(spec, seed=0), param_group), []).append(table)
    groups = [
        (members[start : start + MAX_GROUP_TABLES], spec)
        for (spec, _), members in tables_by_settings.items()
        for start in range(0, len(members), MAX_GROUP_TABLES)
    ]
    return [TableGroup(group_id, *group) for group_id, group in enumerate(groups, first_group_id)]


def split_gradient(
    group: TableGroup, gradient: RowGradient, num_servers: int, num_partitions: int
) -> tuple[list[list[GradientPiece]], bool]:
    """Splits a gradient into pieces by server and partition. Also returns True if a value may be NaN or infinite."""
    tables, ids, counts, values = gradient
    values = values.to(DTYPES_BY_NAME[group.spec.dtype])
    order, slices = lookup_kernels.route_ids(ids, num_servers, num_partitions)
    # Positions of the keys that have gradient values; within a piece, these keys come first.
    with_values = order if len(values) == len(ids) else order[order < len(values)]
    value_bytes = tensor_to_bytes(lookup_kernels.gather_rows(values, with_values, with_values.shape))
    tables = tables.take(order)
    ids = ids.take(order)
    counts = counts.astype(np.uint32).take(order)
    pieces = []
    start = 0
    row_bytes = values.shape[1] * values.itemsize
    for part in slices:
        stop = start + row_bytes * int(order[part].searchsorted(len(values)))
        keys = encode_keys(tables[part], ids[part])
        piece_counts = counts[part].view(np.uint8).data
        pieces.append(GradientPiece(keys, piece_counts, value_bytes[start:stop]))
        start = stop
    return by_server(pieces, num_partitions), not math.isfinite(values.sum())


def by_server[T](of_partitions: list[T], num_partitions: int) -> list[list[T]]:
    return [of_partitions[start : start + num_partitions] for start in range(0, len(of_partitions), num_partitions)]
