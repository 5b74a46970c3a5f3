"""A worker's slot in the shared memory of an optimizer (core/memory/optimizer_memory.py): the worker's gradient, with a
header."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from paceline.core.memory.atomics import atomic_view
from paceline.core.memory.optimizer_layout import OptimizerMemoryLayout, OptimizerSpec
from paceline.core.params.flat_layout import vector_dtype, vector_offsets_bytes
from paceline.system.segment import MappedMemory

# Positions of words in a gradient's header. A slot has two headers, for odd and even steps: a fast worker may write the
# next step's header before a slow worker has read the last step's. No worker can be two steps ahead.
_STEP, _WEIGHT, _LOSS, _SAMPLES, _NEXT_ACTION, _LOCAL_STEPS, _SERVER_GROUP, _AGGREGATOR, _CLIP_COEF, _MIRRORED = range(
    10
)
# Word offsets of the fields after the two gradient headers: hyper-parameters, gradient norm, positions in the data, and
# the step numbers at which the script modified parameters in place.
_HYPERPARAMETERS = 20
_NORM = 22
_POSITIONS = 23
_EDITS = 29
# A header word packs the local steps in its low bits, then one flag, then ``RunState.pace_doublings``.
_LEAVES_CHANGES_BIT = 1 << 55
_DOUBLINGS_SHIFT = 56


def _header_offset(step: int) -> int:
    return step % 2 * 10


def _header_getter(word: int) -> Callable[[WorkerSlot, int], int]:
    """Returns a method that reads this word from the header of the worker's gradient for a given step."""
    return lambda self, step: self._words[_header_offset(step) + word]


class GradientSlot:
    """A gradient and its factor in the weighted average, stored in area ``slot_index`` of an optimizer's shared
    memory."""

    def __init__(
        self, memory: MappedMemory, slot_index: int, layout: OptimizerMemoryLayout, spec: OptimizerSpec
    ) -> None:
        count = len(spec.param_layout.entries)
        self._param_layout = spec.param_layout
        buffer = memoryview(memory)[layout.slots_offset + slot_index * layout.slot_bytes :][: layout.slot_bytes]
        self._buffer = buffer
        self._words = atomic_view(buffer[: layout.gradient_mask_offset].cast("Q"))
        self._floats = buffer[: layout.gradient_mask_offset].cast("d")
        # A byte for each parameter: 1 if the parameter has a gradient.
        self.gradient_mask = buffer[layout.gradient_mask_offset :][:count]
        # For each parameter with a sparse gradient: a count, then the indices of its rows
        # (core/params/sparse_gradients.py).
        self.sparse_indices = {
            param: tensor_view(buffer, torch.int64, offset, spec.param_layout.entries[param].num_sparse_rows + 1)
            for param, offset in layout.sparse_index_offsets.items()
        }
        # Offset of the gradient in the optimizer's shared memory, in bytes.
        self.gradient_offset = layout.slots_offset + slot_index * layout.slot_bytes + layout.gradient_offset
        # Flat vectors, padded with zeros.
        self.gradient = vector_views(buffer, layout.gradient_offset, spec.param_layout.vector_sizes)
        # A flag for each fixed-size chunk of the float32 gradient: 1 if the chunk is known to be all zeros
        # (core/params/gradients.c).
        self.zero_block_flags = tensor_view(buffer, torch.uint8, layout.zero_flags_offset, layout.num_zero_flags)

    def averaging_weight(self, step: int) -> float:
        return self._floats[_header_offset(step) + _WEIGHT]

    def write_weight(self, step: int, weight: float) -> None:
        self._floats[_header_offset(step) + _WEIGHT] = weight

    def iter_transfer_views(self) -> Iterator[torch.Tensor]:
        """Yields views of the gradient's mask, dense values and sparse rows. A receiver can fill them in order, since
        each view's size follows from the values in the earlier ones."""
        yield torch.frombuffer(self.gradient_mask, dtype=torch.uint8)
        for vector, size in self._param_layout.dense_vector_sizes.items():
            yield self.gradient[vector][:size]
        for param, index_buffer in self.sparse_indices.items():
            yield index_buffer[:1]
            entry = self._param_layout.entries[param]
            count = abs(int(index_buffer[0]))
            yield index_buffer[1 : count + 1]
            yield self.gradient[entry.vector_name][entry.offset :][: count * entry.sparse_row_length]


class WorkerSlot(GradientSlot):
    """One worker's part of an optimizer's shared memory: its gradient, loss, hyper-parameters, position in the data."""

    def __init__(self, memory: MappedMemory, worker: int, layout: OptimizerMemoryLayout, spec: OptimizerSpec) -> None:
        super().__init__(memory, worker, layout, spec)
        count = len(spec.param_layout.entries)
        buffer = self._buffer
        # A byte for each parameter: 1 if the gradient norm includes it.
        self.norm_mask = buffer[layout.norm_mask_offset :][:count]
        self._hyperparameter_buffer = buffer[layout.hyperparameters_offset :][: spec.max_hyperparameter_bytes]
        # The worker's own copy of the dense parameters; empty if all workers read the shared parameters.
        self.param_copy = (
            vector_views(buffer, layout.param_copy_offset, spec.param_layout.dense_vector_sizes)
            if spec.num_async_shards
            else {}
        )
        # Parameters that the script itself changed: ``manual_param_edits`` between steps, ``epoch_end_param_edits`` at
        # an epoch's end.
        self.manual_param_edits, self.epoch_end_param_edits = (
            ManualParamEdits(
                memory,
                layout.param_edits_offset + index * layout.bytes_per_param_edits_area,
                self._words[word : word + 1],
                layout,
                spec,
            )
            for index, word in ((2 * worker, _EDITS), (2 * worker + 1, _EDITS + 1))
        )

    def has_manual_param_edits(self, step: int) -> bool:
        """True if the script changed parameters in place (as with ``clamp_``) before the worker's step ``step``."""
        return 0 < step == self._words[_EDITS]

    # --- the header of the gradient for ``step``, the worker's last or second to last ---

    # The worker's request to continue, save a checkpoint or stop after the step.
    action_after_step = _header_getter(_NEXT_ACTION)
    # Encodes which servers apply the step (protocol/server_group.py). Only the value from the step's lowest-ranked
    # worker counts.
    server_group = _header_getter(_SERVER_GROUP)

    def num_local_steps(self, step: int) -> int:
        """Returns how many local optimizer steps the worker's gradient for step ``step`` combines."""
        return self._words[_header_offset(step) + _LOCAL_STEPS] & _LEAVES_CHANGES_BIT - 1

    def has_left_changes(self, step: int) -> bool:
        """True if the worker kept unsent changes after step ``step``, as after a full period of ``overlap``."""
        return bool(self._words[_header_offset(step) + _LOCAL_STEPS] & _LEAVES_CHANGES_BIT)

    def pace_doublings(self, step: int) -> int:
        """Returns how many times ``--adapt`` has doubled the number of local steps; the value applies after this step.
        Only the value from the step's lowest-ranked worker counts."""
        return self._words[_header_offset(step) + _LOCAL_STEPS] >> _DOUBLINGS_SHIFT

    def withdraw_gradient(self, step: int) -> int:
        """Removes the worker's gradient from step ``step``, its last step. Returns the step of its previous gradient,
        or 0."""
        if self.has_pushed_gradient(step):
            self._words[_header_offset(step) + _STEP] = 0
        steps = self._words[_POSITIONS], self._words[_POSITIONS + 3]
        return max((stored_step for stored_step in steps if stored_step < step), default=0)

    def drop_later_data_positions(self, step: int) -> None:
        """Forgets the worker's data positions for steps after ``step``, whose gradients were never applied. Otherwise
        their batches could later count as trained on."""
        for start in (_POSITIONS, _POSITIONS + 3):
            if self._words[start] > step:
                self._words[start] = 0

    def applies_step_to_host_replica(self, step: int) -> bool:
        """True if this worker's host applies the step to its own replica of the parameters."""
        return self._words[_header_offset(step) + _MIRRORED] % 2 == 1

    def num_checkpoint_loads(self, step: int) -> int:
        """Returns how many checkpoints were loaded into the shared memory before the worker sent this gradient."""
        return self._words[_header_offset(step) + _MIRRORED] // 2

    def has_pushed_gradient(self, step: int) -> bool:
        return self._words[_header_offset(step) + _STEP] == step

    def mark_gradient_pushed(self, step: int) -> None:
        """Records that this worker contributed a gradient to step ``step``, the step of the checkpoint that the run
        resumes from."""
        self._words[_header_offset(step) + _STEP] = step

    def loss_and_samples(self, step: int) -> tuple[float, float]:
        """Returns (sum of loss x samples, number of samples) since the worker's previous gradient."""
        return self._floats[_header_offset(step) + _LOSS], self._floats[_header_offset(step) + _SAMPLES]

    def clip_coef(self, step: int) -> float:
        """Returns the gradient clipping factor. The stored gradient is unclipped: readers multiply it by this
        factor."""
        return self._floats[_header_offset(step) + _CLIP_COEF] or 1.0

    def was_norm_computed(self, step: int) -> bool:
        """True if the script has computed the gradient's norm, as ``clip_grad_norm_`` does."""
        return self._floats[_header_offset(step) + _CLIP_COEF] > 0

    def write_clip_coef(self, step: int, clip_coef: float | None) -> None:
        """Sets the factor of gradient clipping, which is above 0; None if the script did not compute the norm."""
        self._floats[_header_offset(step) + _CLIP_COEF] = clip_coef or 0.0

    def aggregator_rank(self, step: int) -> int | None:
        """Returns the rank of the worker that holds the host's average, which includes this worker's gradient. Returns
        None if the gradient was not averaged on its host, and so is still in this worker's own slot."""
        worker = self._words[_header_offset(step) + _AGGREGATOR]
        return worker - 1 if worker else None

    def write_aggregator_rank(self, step: int, worker: int | None) -> None:
        self._words[_header_offset(step) + _AGGREGATOR] = 0 if worker is None else worker + 1

    def write_header(
        self,
        step: int,
        weight: float,
        loss: tuple[float, float],
        next_action: int,
        num_local_steps: int = 1,
        data_position: tuple[int, int] = (0, 0),
        server_group: int = 0,
        clip_coef: float | None = None,
        *,
        pace_doublings: int = 0,
        leaves_changes: bool = False,
        mirrored: bool = False,
        num_checkpoint_loads: int = 0,
    ) -> None:
        """Writes the header of the gradient for step ``step``. ``weight``: the gradient's weight in the average."""
        words = self._words
        header = _header_offset(step)
        self.write_weight(step, weight)
        self._floats[header + _LOSS], self._floats[header + _SAMPLES] = loss
        words[header + _NEXT_ACTION] = next_action
        words[header + _SERVER_GROUP] = server_group
        flag = _LEAVES_CHANGES_BIT * leaves_changes
        words[header + _LOCAL_STEPS] = num_local_steps | flag | pace_doublings << _DOUBLINGS_SHIFT
        words[header + _AGGREGATOR] = 0
        self.write_clip_coef(step, clip_coef)
        words[header + _MIRRORED] = 2 * num_checkpoint_loads + mirrored
        words[header + _STEP] = step
        # Keeps the worker's position in its data for the last two gradients. If the worker dies before the new gradient
        # is complete, the older position is still needed.
        start = _POSITIONS + (3 if words[_POSITIONS] > words[_POSITIONS + 3] else 0)
        words[start] = 0
        words[start + 1], words[start + 2] = data_position
        words[start] = step

    def data_position(self, step: int) -> tuple[int, int]:
        """Returns the worker's position in its data at step ``step``: (ID of the epoch, number of batches read)."""
        for start in (_POSITIONS, _POSITIONS + 3):
            if step and self._words[start] == step:
                return self._words[start + 1], self._words[start + 2]
        return (0, 0)

    # --- the worker's term of the last gradient norm, and the optimizer's encoded hyper-parameters ---

    @property
    def partial_grad_norm(self) -> float:
        return self._floats[_NORM]

    def write_partial_norm(self, value: float) -> None:
        self._floats[_NORM] = value

    @property
    def hyperparameters_version(self) -> int:
        return self._words[_HYPERPARAMETERS]

    @property
    def hyperparameters(self) -> bytes:
        return bytes(self._hyperparameter_buffer[: self._words[_HYPERPARAMETERS + 1]])

    def write_hyperparameters(self, data: bytes) -> None:
        capacity = len(self._hyperparameter_buffer)
        assert len(data) <= capacity, f"hyperparameters of {len(data)} bytes; the limit is {capacity}"
        self._hyperparameter_buffer[: len(data)] = data
        self._words[_HYPERPARAMETERS + 1] = len(data)
        self._words[_HYPERPARAMETERS] += 1


class ManualParamEdits:
    """Parameters that a worker's script has changed in place since the last step, for example with ``clamp_``.
    ``changed_mask`` has a byte for each parameter, 1 if it was changed. ``new_values`` are flat vectors with the new
    values."""

    def __init__(
        self,
        memory: MappedMemory,
        start: int,
        step_word: memoryview[int],
        layout: OptimizerMemoryLayout,
        spec: OptimizerSpec,
    ) -> None:
        """``step_word``: a view of the one shared integer in which ``publish`` stores the step's number."""
        self._step_word = step_word
        self._param_layout = spec.param_layout
        self.changed_mask = memoryview(memory)[start : start + len(spec.param_layout.entries)]
        self.new_values = vector_views(memory, start + layout.edit_values_offset, spec.param_layout.dense_vector_sizes)

    @property
    def step(self) -> int:
        """The number of the step that follows the script's in-place change of parameters; 0 if there was no change."""
        return self._step_word[0]

    def write(self, mask: bytes, parameters: Sequence[torch.Tensor]) -> None:
        self.changed_mask[:] = mask
        with torch.no_grad():
            for index, value in self.read():
                value.copy_(parameters[index])

    def read(self) -> Iterator[tuple[int, torch.Tensor]]:
        """Yields the index and the new values of each changed parameter. The values are a view of shared memory."""
        for index, entry in enumerate(self._param_layout.entries):
            if self.changed_mask[index]:
                yield index, self._param_layout.param_view(entry, self.new_values[entry.vector_name])

    def publish(self, step: int) -> None:
        """Tells other processes that the script has changed parameters before step ``step``."""
        self._step_word[0] = step


def vector_views(memory: MappedMemory, start: int, sizes: dict[str, int]) -> dict[str, torch.Tensor]:
    """Returns flat tensors that are views of ``memory``, from byte ``start`` on. ``sizes``: name -> number of values,
    as in ``FlatLayout.vector_sizes``."""
    offsets = vector_offsets_bytes(sizes)
    return {key: tensor_view(memory, vector_dtype(key), start + offsets[key], size) for key, size in sizes.items()}


def tensor_view(memory: MappedMemory, dtype: torch.dtype, offset: int, count: int) -> torch.Tensor:
    """Returns a tensor of ``count`` values, a view of ``memory`` from byte ``offset`` on."""
    if count == 0:
        return torch.zeros(0, dtype=dtype, device="cpu")
    return torch.frombuffer(memory, dtype=dtype, offset=offset, count=count)
