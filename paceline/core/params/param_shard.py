"""Updates a shard: the range of the parameters for which one process is responsible.

    average: g = sum over workers w of  (n_w / N) g_w,   N = sum of n_w      (Li et al., OSDI 2014)
    step:    the user's own optimizer, with the gradient g

n_w is the number of samples behind worker w's gradient. Gradients are added in rank order, so the result is bitwise the
same with any number of shards. A shard is updated in chunks (``dense_chunk.py``, ``sparse_chunk.py``).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from paceline.core.params.average import FlatVectors, LazyAverage, SlotGradient, merged_dense_ranges, normalize_weights
from paceline.core.params.dense_chunk import OptimizerStepTarget, ParamChunk
from paceline.core.params.optimizers import SCALING_KEY, ParamGroup
from paceline.core.params.sparse_chunk import SparseChunk
from paceline.core.params.undo_buffer import CHUNK_BYTES, UndoBuffer, split_into_chunks
from paceline.protocol.lr_scaling import NO_SCALING, StepScaling
from paceline.protocol.partition import ParamSlice


class ParamShard:
    """Applies optimizer steps to slices of the parameters (``slices``). Each slice has its own step count."""

    def __init__(
        self, target: OptimizerStepTarget, slices: Sequence[ParamSlice], chunk_bytes: int = CHUNK_BYTES
    ) -> None:
        self._layout = target.param_layout
        self._params = target.params
        self._slices = tuple(slices)
        self._dense_ranges = merged_dense_ranges(target.param_layout, slices)
        self._hyperparameters = [dict(group) for group in target.param_groups]
        self._chunks = [
            (SparseChunk if target.param_layout.entries[chunk_slices[0].param_index].sparse_row_length else ParamChunk)(
                target, chunk_slices
            )
            for chunk_slices in split_into_chunks(
                slices, target.param_layout, target.optimizer_state.layout, chunk_bytes
            )
        ]
        self._pending_gradient_average: LazyAverage | None = None
        self._sent_scaling = NO_SCALING  # came with the last hyper-parameters
        self._lr_scale = 1.0
        self.numel = sum(param_slice.stop - param_slice.start for param_slice in slices)

    def reload_state(self) -> None:
        """Reads the optimizer's state again. Call it if another process may have updated this shard."""
        for chunk in self._chunks:
            chunk.reload_state()

    def drop_state(self) -> None:
        """Drops all references to the optimizer's state. Call it after the state in shared memory was replaced."""
        for chunk in self._chunks:
            chunk.drop_state()

    def copy_parameters(self, destination: FlatVectors) -> None:
        """Copies this shard's parameters to ``destination`` of the same layout, except tables with sparse gradients."""
        for vector, start, stop in self._dense_ranges:
            destination[vector][start:stop].copy_(self._params[vector][start:stop])

    def overwrite_masked_params(self, mask: Sequence[int], values: FlatVectors) -> None:
        """Sets the parameters with a 1 in ``mask`` to ``values``, except tables with sparse gradients."""
        edited = [param_slice for param_slice in self._slices if mask[param_slice.param_index]]
        for vector, start, stop in merged_dense_ranges(self._layout, edited):
            self._params[vector][start:stop].copy_(values[vector][start:stop])

    def average_param(self, index: int, sources: Sequence[FlatVectors], weights: Sequence[float]) -> None:
        """Sets a parameter to the weighted mean of ``sources``. A value that is equal in all of them stays exact."""
        slices = [param_slice for param_slice in self._slices if param_slice.param_index == index]
        for vector, start, stop in merged_dense_ranges(self._layout, slices):
            mean = self._params[vector][start:stop].copy_(sources[0][vector][start:stop])
            for count in range(1, len(sources)):
                mean.lerp_(sources[count][vector][start:stop], weights[count] / sum(weights[: count + 1]))

    def set_gradient_average(
        self,
        sources: Sequence[SlotGradient | LazyAverage],
        weights: Sequence[float],
        clip_coefs: Sequence[float] | None = None,
    ) -> None:
        """Sets the gradient for the next step to the weighted mean of ``sources``, each scaled by its entry in
        ``clip_coefs``. The mean is computed lazily, so the sources must not change before the step.
        """
        normalized, scale = normalize_weights(weights, clip_coefs or [1.0] * len(weights))
        self._pending_gradient_average = LazyAverage(sources, normalized, scale=scale)

    def set_delay_compensated_gradient(
        self, source: SlotGradient, stale_params: FlatVectors, compensation: float
    ) -> None:
        """Sets the gradient for the next step to g + ``compensation`` g^2 (w - w_c), a correction for staleness: one
        worker has computed g on older parameters w_c (``stale_params``). Leaves sparse gradients as they are."""
        self._pending_gradient_average = LazyAverage([source], [1.0], stale_params, compensation)

    def partial_grad_norm(self, norm_mask: bytes | None, norm_type: float) -> float:
        """Returns the sum of |g|^norm_type over this shard's averaged gradient g, or max |g| for the infinity norm.
        ``norm_mask`` selects the parameters."""
        assert self._pending_gradient_average is not None, "norm before average"
        norms = [
            norm
            for chunk in self._chunks
            for norm in chunk.gradient_norms(self._pending_gradient_average, norm_mask, norm_type)
        ]
        if norm_type == math.inf:
            return max(norms, default=0.0)
        return math.fsum(norm**norm_type for norm in norms)

    def update_shard(
        self,
        hyperparameters: Sequence[ParamGroup] | None,
        has_gradient: bytes | None,
        *,
        lr_scale: float = 1.0,
        undo: UndoBuffer | None = None,
        step: int = 0,
    ) -> None:
        """Updates the shard once, with the gradient that ``set_gradient_average`` has set.

        ``hyperparameters``: new hyper-parameters for each group; None: unchanged. ``has_gradient[i]``: 1 if any worker
        had a gradient for parameter i, else the parameter is not updated; None: all had one. ``lr_scale`` multiplies
        the learning rate. ``step``: the step's number. ``undo``: backs up old values, and lets this call finish an
        update that a killed process has begun.
        """
        assert self._pending_gradient_average is not None, "step before average"
        if hyperparameters is not None:
            for group, new in zip(self._hyperparameters, hyperparameters, strict=True):
                group.update(new)
            self._sent_scaling = msgspec.convert(self._hyperparameters[0].pop(SCALING_KEY, ()), StepScaling)
        if hyperparameters is not None or lr_scale != self._lr_scale:
            self._lr_scale = lr_scale
            scaling = msgspec.structs.replace(self._sent_scaling, lr=lr_scale * self._sent_scaling.lr)
            for chunk in self._chunks:
                chunk.set_hyperparameters(self._hyperparameters, scaling)
        progress = undo.start_or_resume_update(step) if undo is not None else 0
        chunk_index = 0
        for chunk in self._chunks:
            chunk_index = chunk.apply_optimizer_step(
                self._pending_gradient_average, has_gradient, undo, progress, chunk_index, step
            )
