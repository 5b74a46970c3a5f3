"""Updates an embedding table with sparse gradients (core/params/sparse_gradients.py). The cost does not grow with the
table."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline.core.params import kernels, sparse_gradients
from paceline.core.params.average import Average
from paceline.core.params.chunk import Chunk, Target
from paceline.core.params.compiled import PushedRows
from paceline.core.params.sparse_gradients import SparseGradient
from paceline.core.params.undo import Undo, lay_over
from paceline.protocol.partition import Piece


class TableChunk(Chunk):
    """Updates a range of rows of a table with sparse gradients. The range consists of consecutive slices (``blocks``),
    each with a step count; the first slice's count is used, and copied to the others.
    """

    def __init__(self, target: Target, blocks: Sequence[Piece]) -> None:
        param, first, state = blocks[0].param, blocks[0].start, target.state
        super().__init__(target, [Piece(param, first, blocks[-1].stop)])
        entry, (table,) = target.table.entries[param], self._tensors
        beside = state.beside(entry.vector, entry.offset + first, entry.offset + first + table.numel())
        # The table, then its optimizer state tensors of the same shape.
        self._tables = [table, *(one.view(table.shape) for one in beside)]
        stamps = target.stamps.get(param)
        self._stamps = None if stamps is None else stamps[first // entry.row :][: len(table)]
        self._copies: list[tuple[torch.Tensor, torch.Tensor]] = []
        if len(blocks) > 1 and not state.is_empty:
            others = state.cells(state.plan.number(blocks[1]), state.plan.number(blocks[-1]) + 1)
            self._copies = [(one.view(-1, len(cell)), cell) for one, cell in zip(others, self._cells, strict=True)]
        self._rows_at = sum(one.numel() + -one.numel() % 64 for one in self._cells)
        self._saved_rows: dict[Undo, tuple[torch.Tensor, list[torch.Tensor]]] = {}

    def _gradients(self, average: Average) -> Sequence[torch.Tensor]:
        return [sparse_gradients.gradient_of(self._averaging.rows(average), self._tables[0].shape).coalesce().values()]

    def update_chunk(
        self, average: Average, has_gradient: bytes | None, undo: Undo | None, done: int, place: int, stamp: int = 0
    ) -> int:
        if has_gradient is not None and not has_gradient[self._pieces[0].param]:
            return place
        rate = kernels.rate_of_rows(self._optimizer)
        parts = self._parts(average, undo, adds=rate is not None and len(self._tables) == 1)
        for number, some in enumerate(parts):
            if self._stamps is not None:  # marks rows as changed before the update, so that no change is missed
                if isinstance(some, PushedRows):
                    some.stamp(self._stamps, stamp)
                else:
                    self._stamps.index_fill_(0, some.indices, stamp)
            if done < 2 * place + 2:
                if undo is not None and done == 2 * place + 1:
                    self._restore_rows(undo)
                elif undo is not None:
                    self._save_rows(undo, some)
                    undo.advance(2 * place + 1)
                if isinstance(some, PushedRows):
                    some.add(self._tables[0], rate or 0.0)
                elif rate is not None:
                    sparse_gradients.add(self._tables[0], some, rate)
                else:
                    self._run_rows(some)
                if undo is not None:
                    # A large gradient is applied in parts. Restore the step count between them, so that they count as
                    # one step.
                    if number < len(parts) - 1 and len(self._cells) > 1:
                        self._cells[1].copy_(self._places(undo)[1])
                        self.resume()
                    undo.advance(2 * place + 2)
            place += 1
        return place

    def _parts(self, average: Average, undo: Undo | None, *, adds: bool) -> Sequence[PushedRows | SparseGradient]:
        """Returns the sparse gradient, split into parts small enough that their rows can be backed up in ``undo``.
        ``adds``: the optimizer only adds rows to the table, so they need not be averaged first.
        """
        pushed = self._averaging.pushed(average) if adds else None
        if pushed is not None and (undo is None or pushed.most <= self._room(undo)):
            return [pushed]
        averaged = self._averaging.rows(average)
        count = len(averaged.indices)
        most = max(1, count if undo is None else self._room(undo))
        if count <= most:
            return [averaged]
        return [averaged.part(slice(start, start + most)) for start in range(0, count, most)]

    def _run_rows(self, some: SparseGradient) -> None:
        with sparse_gradients.unchecked():
            if not kernels.step_rows(self._optimizer, some):
                self._tables[0].grad = sparse_gradients.gradient_of(some, self._tables[0].shape)
                self._optimizer.step()
        self._keep_state()
        for others, first in self._copies:
            others.copy_(first)

    # --- saving old values before a step ---

    def _room(self, undo: Undo) -> int:
        """Returns how many rows, with their optimizer state, fit into the undo buffer."""
        each = sum(one.stride(0) * one.itemsize for one in self._tables) + 8
        return (len(undo.area) - self._rows_at - 64 * (2 + len(self._tables))) // each

    def _rows_places(self, undo: Undo) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Returns views of the undo buffer: one for row numbers, and one each for rows of the table and of its
        state.
        """
        if undo not in self._saved_rows:
            room, tables = max(1, self._room(undo)), self._tables
            sizes = [(torch.int64, room), *((one.dtype, room * one.stride(0)) for one in tables)]
            indices, *values = lay_over(undo.area, sizes, self._rows_at)
            self._saved_rows[undo] = indices, [flat.view(room, -1) for flat in values]
        return self._saved_rows[undo]

    def _save_rows(self, undo: Undo, some: PushedRows | SparseGradient) -> None:
        self._save(undo, self._cells)
        kept, values = self._rows_places(undo)
        if isinstance(some, PushedRows):
            undo.rows = some.save(self._tables[0], kept, values[0])
            return
        count = undo.rows = len(some.indices)
        kept[:count].copy_(some.indices)
        for place, table in zip(values, self._tables, strict=True):
            sparse_gradients.fetch(table, some.indices)
            torch.index_select(table, 0, some.indices, out=place[:count])

    def _restore_rows(self, undo: Undo) -> None:
        indices, values = self._rows_places(undo)
        for place, table in zip(values, self._tables, strict=True):
            table.index_copy_(0, indices[: undo.rows], place[: undo.rows])
        self._restore(undo, self._cells)
