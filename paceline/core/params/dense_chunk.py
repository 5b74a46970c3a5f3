"""Updates a *chunk*: dense parameter slices that are averaged, backed up (core/params/undo_buffer.py) and stepped in
one call.

Working in chunks keeps the averaged gradient in the CPU's cache for the step. ``sparse_chunk.py`` handles sparse
gradients.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import optim

from paceline.core.params import compiled_optimizer, sparse_kernels
from paceline.core.params.average import (
    ACCUMULATION_DTYPES,
    FlatVectors,
    LazyAverage,
    SliceAverager,
    merged_dense_ranges,
)
from paceline.core.params.c_calls import address_of
from paceline.core.params.default_device import cpu_as_default_device
from paceline.core.params.flat_layout import FlatLayout
from paceline.core.params.optimizer_state import SharedOptimizerState
from paceline.core.params.optimizers import OptimizerFromGroups, ParamGroup, with_scaling
from paceline.core.params.undo_buffer import UndoBuffer, consecutive_typed_views
from paceline.core.params.unsharded_step import HyperparamsInStateMixin
from paceline.protocol.lr_scaling import StepScaling
from paceline.protocol.partition import ParamSlice

# Schedulers may change these hyper-parameters in every step. The C step supports all their values.
_SCHEDULED_KEYS = {"lr", "weight_decay", "betas"}
_NORM_DTYPE = ACCUMULATION_DTYPES | {torch.float32: torch.float64}


@dataclass(frozen=True, slots=True)
class OptimizerStepTarget:
    """The shared parameters (``params``) and optimizer state (``optimizer_state``) that a step updates.

    ``make_optimizer(param_groups)`` creates an optimizer. ``keeps_param_shapes``: parameters are not split, and keep
    their shape. ``row_versions``: for each table with sparse gradients, the last step that changed each row, so that
    only changed rows are sent to other hosts.
    """

    param_layout: FlatLayout
    params: FlatVectors
    optimizer_state: SharedOptimizerState
    make_optimizer: OptimizerFromGroups
    param_groups: list[ParamGroup]
    keeps_param_shapes: bool
    row_versions: Mapping[int, torch.Tensor] = field(default_factory=dict)


class ParamChunk:
    def __init__(self, target: OptimizerStepTarget, slices: Sequence[ParamSlice]) -> None:
        layout = target.param_layout
        state = target.optimizer_state
        self._slices = tuple(slices)
        self._shared_optimizer_state = state
        self._should_keep_shapes = target.keeps_param_shapes
        self._averager = SliceAverager(layout, target.params, self._slices, keep_shapes=target.keeps_param_shapes)
        self._params = self._averager.slice_views(target.params)
        param_groups: list[ParamGroup] = [{**group, "params": []} for group in target.param_groups]
        for param_slice, tensor in zip(self._slices, self._params, strict=True):
            param_groups[layout.entries[param_slice.param_index].group_index]["params"].append(tensor)
        # Keep empty parameter groups only for user-defined optimizer classes, which may read all groups.
        self._param_group_indices = [
            g for g, group in enumerate(param_groups) if target.keeps_param_shapes or group["params"]
        ]
        with cpu_as_default_device():
            self._optimizer = target.make_optimizer([param_groups[g] for g in self._param_group_indices])
        self._num_slices_with_state = 0  # number of parameter slices whose optimizer state is in shared memory
        self._compiled_step: compiled_optimizer.CompiledOptimizerStep | None = None
        self._is_compiled_step_cached = False
        self._state_scalars = state.scalar_views(
            state.layout.block_index(slices[0]), state.layout.block_index(slices[-1]) + 1
        )
        self._mutated_tensors = [*self._state_scalars]  # all tensors that a step changes
        for vector, start, stop in merged_dense_ranges(layout, slices):
            self._mutated_tensors += [target.params[vector][start:stop], *state.elementwise_views(vector, start, stop)]
        self._backup_views_by_undo_buffer: dict[UndoBuffer, list[torch.Tensor]] = {}
        self._scalar_copies_by_undo_buffer: dict[UndoBuffer, list[tuple[memoryview, memoryview]]] = {}

    def set_hyperparameters(self, hyperparameters: Sequence[ParamGroup], scaling: StepScaling) -> None:
        if isinstance(self._optimizer, HyperparamsInStateMixin):  # the script reads back the rates that it stores
            self._optimizer.paceline_scaling = scaling
        else:
            hyperparameters = with_scaling(hyperparameters, scaling)
        for group, group_index in zip(self._optimizer.param_groups, self._param_group_indices, strict=True):
            new = hyperparameters[group_index]
            if self._compiled_step is None or any(group.get(key) != new[key] for key in new.keys() - _SCHEDULED_KEYS):
                self._is_compiled_step_cached = False
            group.update(new)
        if self._is_compiled_step_cached and self._compiled_step is not None:
            self._compiled_step.load_hyperparameters()

    def reload_state(self) -> None:
        """Loads the optimizer's state from shared memory, unless all state tensors are already views of that memory."""
        if self._shared_optimizer_state.is_stateless_optimizer or (
            self._num_slices_with_state == len(self._params) and not self._shared_optimizer_state.has_python_numbers
        ):
            return
        for param_slice, tensor in zip(self._slices, self._params, strict=True):
            state = self._shared_optimizer_state.block_state(param_slice, keep_shapes=self._should_keep_shapes)
            if state:
                self._optimizer.state[tensor] = state
        self._num_slices_with_state = len(self._optimizer.state)
        self._is_compiled_step_cached = False

    def drop_state(self) -> None:
        self._optimizer.state.clear()
        self._num_slices_with_state = 0
        self._is_compiled_step_cached = False

    def gradient_norms(self, average: LazyAverage, norm_mask: bytes | None, norm_type: float) -> list[float]:
        gradients = zip(self._slices, self._averaged_gradients(average), strict=True)
        return [
            float(torch.linalg.vector_norm(values, norm_type, dtype=_NORM_DTYPE.get(values.dtype, values.dtype)))
            for param_slice, values in gradients
            if values.numel() and (norm_mask is None or norm_mask[param_slice.param_index])
        ]

    def _averaged_gradients(self, average: LazyAverage) -> Sequence[torch.Tensor]:
        return self._averager.average_dense(average)

    def apply_optimizer_step(
        self,
        average: LazyAverage,
        has_gradient: bytes | None,
        undo: UndoBuffer | None,
        progress: int,
        chunk_index: int,
        step: int = 0,
    ) -> int:
        """Steps this chunk of the parameters, whose index is ``chunk_index``, and returns the next chunk's index.

        ``progress``: how far a killed process got with this update (``UndoBuffer.start_or_resume_update``). ``step``:
        the step's number.
        """
        if progress >= 2 * chunk_index + 2:
            return chunk_index + 1
        all_have_gradients = has_gradient is None or all(
            has_gradient[param_slice.param_index] for param_slice in self._slices
        )
        kernel = (
            self._find_compiled_step() if all_have_gradients and not sparse_kernels.has_global_step_hooks() else None
        )
        backup_addresses: tuple[int, int] | tuple[()] = ()
        if undo is not None:
            if progress == 2 * chunk_index + 1:
                self._restore_backup(
                    undo, self._state_scalars if undo.is_backed_up_by_c_step else self._mutated_tensors
                )
                kernel = self._find_compiled_step() if undo.is_backed_up_by_c_step else None
            else:
                # The C step backs up all old values except the step counts.
                undo.is_backed_up_by_c_step = kernel is not None
                if kernel is None:
                    torch._foreach_copy_(self._backup_views(undo), self._mutated_tensors)
                else:
                    self._back_up_scalars(undo)
                undo.set_progress(2 * chunk_index + 1)
            if kernel is not None:
                backup = self._backup_views(undo)[len(self._state_scalars)]
                backup_addresses = undo.c_step_progress_address, address_of(backup, torch.float32)
        if kernel is not None:
            kernel(self._averager.dense_inputs_for_c_step(average), *backup_addresses)
        else:
            gradients = self._averaged_gradients(average)
            if len(average.sources) == 1:  # these may be views of a worker's slot, and an optimizer may edit them
                gradients = [gradient.clone() for gradient in gradients]
            for param_slice, tensor, gradient in zip(self._slices, self._params, gradients, strict=True):
                tensor.grad = gradient if has_gradient is None or has_gradient[param_slice.param_index] else None
            self._step_with_torch()
        if undo is not None:
            undo.set_progress(2 * chunk_index + 2)
        return chunk_index + 1

    def _find_compiled_step(self) -> compiled_optimizer.CompiledOptimizerStep | None:
        """Returns C code (steps.c) that replaces ``optimizer.step``, or None if it does not support this optimizer."""
        if not self._is_compiled_step_cached:
            self._is_compiled_step_cached = True
            ordered = [tensor for group in self._optimizer.param_groups for tensor in group["params"]]
            in_order = (
                all(map(operator.is_, ordered, self._params)) and not self._shared_optimizer_state.has_python_numbers
            )
            self._compiled_step = compiled_optimizer.find_compiled_step(self._optimizer) if in_order else None
        return self._compiled_step

    def _step_with_torch(self) -> None:
        """Calls ``optimizer.step`` with the gradients in ``tensor.grad``, and moves new state to shared memory."""
        if self._num_slices_with_state < len(self._params):
            self._init_momentum_buffers()
        with cpu_as_default_device():
            self._optimizer.step()
        self._move_state_to_shared()
        for tensor in self._params:
            tensor.grad = None  # frees the gradient while it is in the CPU's cache, so the next chunk reuses its memory

    def _move_state_to_shared(self) -> None:
        if (
            self._should_keep_shapes
            or self._shared_optimizer_state.has_python_numbers
            or len(self._optimizer.state) != self._num_slices_with_state
        ):
            for param_slice, tensor in zip(self._slices, self._params, strict=True):
                if tensor in self._optimizer.state:
                    self._shared_optimizer_state.save_block_state(
                        param_slice, self._optimizer.state[tensor], keep_shapes=self._should_keep_shapes
                    )
            self._num_slices_with_state = len(self._optimizer.state)
            self._is_compiled_step_cached = False  # check again whether the C step supports the new state

    def _backup_views(self, undo: UndoBuffer) -> list[torch.Tensor]:
        """Returns a backup tensor in the undo buffer for each tensor that a step changes."""
        if undo not in self._backup_views_by_undo_buffer:
            self._backup_views_by_undo_buffer[undo] = consecutive_typed_views(
                undo.backup, [(tensor.dtype, tensor.numel()) for tensor in self._mutated_tensors]
            )
        return self._backup_views_by_undo_buffer[undo]

    def _back_up_scalars(self, undo: UndoBuffer) -> None:
        """Copies by memory views, since a call of torch takes longer than the C step of a small model."""
        if undo not in self._scalar_copies_by_undo_buffer:
            pairs = zip(self._backup_views(undo), self._state_scalars, strict=False)
            self._scalar_copies_by_undo_buffer[undo] = [(to.numpy().data, source.numpy().data) for to, source in pairs]
        for destination, source_bytes in self._scalar_copies_by_undo_buffer[undo]:
            destination[:] = source_bytes

    def _restore_backup(self, undo: UndoBuffer, tensors: list[torch.Tensor]) -> None:
        torch._foreach_copy_(tensors, self._backup_views(undo)[: len(tensors)])
        self.drop_state()
        self.reload_state()

    def _init_momentum_buffers(self) -> None:
        """Creates missing momentum buffers, since torch's fused SGD needs them for all of its tensors or for none. A
        layer lacks its buffer if it gets its first gradient later than the other layers.

        Zeros give the same result as a first step, since there is no dampening (see ``optimizers.should_use_fused``).
        """
        for group in self._optimizer.param_groups:
            if not isinstance(self._optimizer, optim.SGD) or not (group["fused"] and group["momentum"]):
                continue
            for tensor in group["params"]:
                if tensor.grad is not None and self._optimizer.state[tensor].get("momentum_buffer") is None:
                    self._optimizer.state[tensor]["momentum_buffer"] = torch.zeros_like(tensor)
