"""Defines the interface through which an ``Embedding`` reads its rows, whether they are local or on servers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from torch import Tensor

from paceline.extensions.embeddings.table_spec import Array, TableSpec


class RowSource(Protocol):
    @property
    def spec(self) -> TableSpec: ...

    def __len__(self) -> int: ...

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        """Returns the values [n, width], which the caller may keep, and if ``spec.admit`` > 1 a mask of the ids that
        are still too rare to have a row. ``ids``: int64 [n], unique.
        """

    def iter_partitions(self) -> Iterator[tuple[bytes, Iterator[Array]]]:
        """Yields, for each partition of the table, its encoded metadata and its rows in chunks. The order is the same
        until the next step. The caller must read all chunks of a partition before it asks for the next one.
        """
