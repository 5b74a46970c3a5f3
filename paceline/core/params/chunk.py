"""Updates a *chunk*: dense parameter slices that are averaged, backed up (core/params/undo.py) and stepped in one call.

The averaged gradient is then still in the CPU's cache for the step. ``sparse_chunk.py`` is for sparse gradients.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import optim

from paceline.core.params import kernels, steps
from paceline.core.params.average import WIDE, Average, Averaging, Vectors, spans_of
from paceline.core.params.flat_layout import FlatLayout
from paceline.core.params.optimizers import Group, MakeForGroups
from paceline.core.params.state import State
from paceline.core.params.undo import Undo, lay_over
from paceline.protocol.partition import Piece

_NORM_DTYPE = WIDE | {torch.float32: torch.float64}


@dataclass(frozen=True, slots=True)
class Target:
    """The shared parameters (``vectors``) and optimizer ``state`` that a step updates.

    ``make(groups)`` creates an optimizer. ``whole``: parameters are not split, and keep their shape. ``stamps``: for
    each table with sparse gradients, the last step that changed each row, so that only changed rows are sent to other
    hosts.
    """

    table: FlatLayout
    vectors: Vectors
    state: State
    make: MakeForGroups
    groups: list[Group]
    whole: bool
    stamps: Mapping[int, torch.Tensor] = field(default_factory=dict)


class Chunk:
    def __init__(self, target: Target, pieces: Sequence[Piece]) -> None:
        table, state = target.table, target.state
        self._pieces, self._state, self._whole = tuple(pieces), state, target.whole
        self._averaging = Averaging(table, target.vectors, self._pieces, whole=target.whole)
        self._tensors = self._averaging.pieces_of(target.vectors)
        stepped: list[Group] = [{**group, "params": []} for group in target.groups]
        for piece, tensor in zip(self._pieces, self._tensors, strict=True):
            stepped[table.entries[piece.param].group]["params"].append(tensor)
        # Keep empty parameter groups only for user-defined optimizer classes, which may read all groups.
        self._groups = [g for g, group in enumerate(stepped) if target.whole or group["params"]]
        self._optimizer = target.make([stepped[g] for g in self._groups])
        self._kept = 0  # number of parameter slices whose optimizer state is in shared memory
        self._kernel: steps.CompiledSteps | None = None
        self._is_kernel_known = False
        self._cells = state.cells(state.plan.number(pieces[0]), state.plan.number(pieces[-1]) + 1)
        self._live = [*self._cells]  # all tensors that a step changes
        for vector, start, stop in spans_of(table, pieces):
            self._live += [target.vectors[vector][start:stop], *state.beside(vector, start, stop)]
        self._saved: dict[Undo, list[torch.Tensor]] = {}

    def set(self, settings: Sequence[Group]) -> None:
        for group, place in zip(self._optimizer.param_groups, self._groups, strict=True):
            group.update(settings[place])
        self._is_kernel_known = False

    def resume(self) -> None:
        """Loads the optimizer's state from shared memory, unless the optimizer already has views of all of it."""
        if self._state.is_empty or (self._kept == len(self._tensors) and not self._state.has_numbers):
            return
        for piece, tensor in zip(self._pieces, self._tensors, strict=True):
            state = self._state.block_state(piece, whole=self._whole)
            if state:
                self._optimizer.state[tensor] = state
        self._kept = len(self._optimizer.state)
        self._is_kernel_known = False

    def forget(self) -> None:
        self._optimizer.state.clear()
        self._kept = 0
        self._is_kernel_known = False

    def norms(self, average: Average, chosen: bytes | None, order: float) -> list[float]:
        gradients = zip(self._pieces, self._gradients(average), strict=True)
        return [
            float(torch.linalg.vector_norm(values, order, dtype=_NORM_DTYPE.get(values.dtype, values.dtype)))
            for piece, values in gradients
            if values.numel() and (chosen is None or chosen[piece.param])
        ]

    def _gradients(self, average: Average) -> Sequence[torch.Tensor]:
        return self._averaging.dense(average)

    def update_chunk(
        self, average: Average, has_gradient: bytes | None, undo: Undo | None, done: int, place: int, stamp: int = 0
    ) -> int:
        """Steps this chunk of the parameters, whose index is ``place``, and returns the next chunk's index.

        ``done``: how far a killed process got with this update (``Undo.begin_update``). ``stamp``: the step's number.
        """
        if done >= 2 * place + 2:
            return place + 1
        all_have = has_gradient is None or all(has_gradient[piece.param] for piece in self._pieces)
        kernel = self._find_kernel() if all_have and not kernels.are_watched() else None
        saving: tuple[int, int] | tuple[()] = ()
        if undo is not None:
            if done == 2 * place + 1:
                self._restore(undo, self._cells if undo.saves_itself else self._live)
                kernel = self._find_kernel() if undo.saves_itself else None
            else:
                undo.saves_itself = kernel is not None  # the C step backs up all old values except the step counts
                self._save(undo, self._cells if kernel is not None else self._live)
                undo.advance(2 * place + 1)
            saving = undo.begun, self._places(undo)[len(self._cells)].data_ptr()
        if kernel is not None:
            kernel(self._averaging.unaveraged(average), *saving)
        else:
            for piece, tensor, gradient in zip(self._pieces, self._tensors, self._gradients(average), strict=True):
                tensor.grad = gradient if has_gradient is None or has_gradient[piece.param] else None
            self._run()
        if undo is not None:
            undo.advance(2 * place + 2)
        return place + 1

    def _find_kernel(self) -> steps.CompiledSteps | None:
        """Returns C code (steps.c) that replaces ``optimizer.step``, or None if it does not support this optimizer."""
        if not self._is_kernel_known:
            self._is_kernel_known = True
            ordered = [tensor for group in self._optimizer.param_groups for tensor in group["params"]]
            in_order = all(map(operator.is_, ordered, self._tensors)) and not self._state.has_numbers
            self._kernel = steps.find(self._optimizer) if in_order else None
        return self._kernel

    def _run(self) -> None:
        """Calls ``optimizer.step`` with the gradients in ``tensor.grad``, and moves new state to shared memory."""
        if self._kept < len(self._tensors):
            self._begin_momentum()
        self._optimizer.step()
        self._keep_state()
        for tensor in self._tensors:
            tensor.grad = None  # frees the memory while it is in the CPU's cache, so that the next chunk reuses it

    def _keep_state(self) -> None:
        if self._whole or self._state.has_numbers or len(self._optimizer.state) != self._kept:
            for piece, tensor in zip(self._pieces, self._tensors, strict=True):
                if tensor in self._optimizer.state:
                    self._state.save(piece, self._optimizer.state[tensor], whole=self._whole)
            self._kept = len(self._optimizer.state)
            self._is_kernel_known = False  # search again for C code that supports the new state

    def _places(self, undo: Undo) -> list[torch.Tensor]:
        """Returns a backup tensor in the undo buffer for each tensor that a step changes."""
        if undo not in self._saved:
            self._saved[undo] = lay_over(undo.area, [(one.dtype, one.numel()) for one in self._live])
        return self._saved[undo]

    def _save(self, undo: Undo, some: list[torch.Tensor]) -> None:
        """Copies the tensors ``some`` to the undo buffer. They must be the first items of ``self._live``."""
        torch._foreach_copy_(self._places(undo)[: len(some)], some)

    def _restore(self, undo: Undo, some: list[torch.Tensor]) -> None:
        torch._foreach_copy_(some, self._places(undo)[: len(some)])
        self.forget()
        self.resume()

    def _begin_momentum(self) -> None:
        """Creates missing momentum buffers, since torch's fused SGD needs them for all of its tensors or for none. They
        are missing for layers that get their first gradient later than others.

        Zeros give the same result as a first step, since there is no dampening (see ``optimizers.choose_fused``).
        """
        for group in self._optimizer.param_groups:
            if not isinstance(self._optimizer, optim.SGD) or not (group["fused"] and group["momentum"]):
                continue
            for tensor in group["params"]:
                if tensor.grad is not None and self._optimizer.state[tensor].get("momentum_buffer") is None:
                    self._optimizer.state[tensor]["momentum_buffer"] = torch.zeros_like(tensor)
