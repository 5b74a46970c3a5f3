"""Defines what an ``Embedding`` needs from the place that has its rows: this process, or servers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from torch import Tensor

from paceline.embeddings.table_spec import Array, TableSpec


class RowSource(Protocol):
    @property
    def spec(self) -> TableSpec: ...

    def __len__(self) -> int: ...

    def read(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        """Returns the values [n, width], which the caller may keep, and if ``spec.admit`` > 1 a mask of the ids that
        are not admitted yet. ``ids``: int64 [n], unique and sorted."""

    def parts(self) -> Iterator[tuple[bytes, Iterator[Array]]]:
        """Yields the head of each store, and its records in pieces. The order is the same until the next step. The
        caller reads all pieces of a store before it asks for the next store."""
