"""Starts a worker's pipeline stages as processes on the same host, and shares memory with them."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from functools import partial
from itertools import accumulate, compress, pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from paceline.core.memory.channel import ChannelClosedError
from paceline.core.process.run_in_fork import fork_and_run
from paceline.extensions.layouts.captured_values import CapturedValuesSnapshot
from paceline.extensions.layouts.layer_calls import (
    PipelineLayer,
    layer_parameters,
    shareable_buffers,
    suspend_activation_checkpointing,
)
from paceline.extensions.layouts.pipeline_stage import PipelineStage, StageAssignment
from paceline.network.tensor_channel import TensorChannel
from paceline.system import segment
from paceline.system.prctl import set_process_name
from paceline.system.process_memory import return_freed_memory_to_os
from paceline.system.processes import kill_process

_ALIGNMENT_BYTES = 64
# Descriptor that sets ``tensor.data`` even if the tensor's class overrides ``data``.
_tensor_data_descriptor: Any = torch.Tensor.data


class ForkedStages:
    """The pipeline stages on the worker's host: forked processes that compute ``layers[bounds[1]:]``. The worker itself
    computes the earlier layers. The parameters and buffers are in shared memory, so each process sees the latest
    values."""

    def __init__(self, layers: Sequence[PipelineLayer], bounds: Sequence[int]) -> None:
        self._layers = layers
        self._stage_assignments = list[StageAssignment]()
        self._offloaded_layers = layers[bounds[1] :]
        for start, stop in pairwise(bounds[1:]):
            stage_parameters = layer_parameters(layers[start:stop])
            self._stage_assignments.append(
                StageAssignment(
                    layers[start:stop],
                    stage_parameters,
                    _shared_zeros_like("gradients", stage_parameters, reserved=False),
                )
            )
        self._parameters = layer_parameters(self._offloaded_layers)
        self._shared_parameter_storage = _shared_zeros_like("layers", self._parameters)
        self.buffers: list[Tensor] = []
        self._shared_buffer_storage: list[Tensor] = []
        self._buffer_signatures: dict[str, object] = {}  # a buffer's name -> its ``id``, shape and dtype
        self._share_new_buffers()
        self._captured_values_snapshot: CapturedValuesSnapshot | None = None
        self.running_stages: RunningStages | None = None

    @property
    def pids(self) -> Sequence[int]:
        return self.running_stages.pids if self.running_stages is not None else ()

    def stages_for_batch(self, *, restart: bool = False) -> tuple[RunningStages | None, str]:
        """Returns the stage processes for the next batch, and the name of a variable that the layers use and the script
        has changed ("" if there is none).

        Forks new processes if none are running, if ``restart``, or if such a value (a global variable, for example) has
        changed. The old processes end once no batch needs them for its backward pass. If the layers read an outside
        tensor whose gradient would be lost in another process, returns (None, that tensor's name).

        If the script has replaced the storage of a parameter or buffer, also moves that tensor back into shared memory.
        """
        replaced = self._share_new_buffers()
        tensors = self._parameters + self.buffers
        storages = self._shared_parameter_storage + self._shared_buffer_storage
        with torch.no_grad():
            for tensor, storage in zip(tensors, storages, strict=True):
                if tensor.data_ptr() != storage.data_ptr():
                    _tensor_data_descriptor.__set__(tensor, storage.copy_(tensor))
        changed = replaced or (
            self._captured_values_snapshot.find_changed_value_name()
            if self._captured_values_snapshot is not None
            else ""
        )
        if restart or changed or not self.pids:
            self._captured_values_snapshot = CapturedValuesSnapshot(self._offloaded_layers)
            if self._captured_values_snapshot.non_leaf_tensor_name:
                return None, self._captured_values_snapshot.non_leaf_tensor_name
            self.running_stages = self._fork_stages()
        return self.running_stages, changed

    def _share_new_buffers(self) -> str:
        """Allocates new shared memory for the buffers if the script has added, removed, replaced or resized one, and
        returns that buffer's name. Returns "" if nothing has changed. Running stages keep the old memory, for their
        pending backward passes."""
        buffers = shareable_buffers(self._offloaded_layers)
        old = self._buffer_signatures
        new: dict[str, object] = {name: (id(buffer), buffer.shape, buffer.dtype) for name, buffer in buffers.items()}
        if new == old:
            return ""
        self.buffers = list(dict.fromkeys(buffers.values()))
        self._buffer_signatures = new
        self._shared_buffer_storage = _shared_zeros_like("buffers", self.buffers) if self.buffers else []
        return next(name for name in (*new, *old) if new.get(name) != old.get(name))

    def close(self) -> None:
        if self.running_stages is not None:
            self.running_stages.close()

    def grad_overwrite_flags(self) -> bytes:
        """Returns one flag byte for each parameter of the stages. All are 1, which tells the stages to overwrite their
        gradient buffers instead of accumulating."""
        return bytes([1]) * sum(len(assignment.parameters) for assignment in self._stage_assignments)

    def collect_gradients(self, has_gradient: bytes) -> dict[Tensor, Tensor]:
        """Returns the gradients of the stages' parameters after a backward pass. ``has_gradient``: one byte for each
        parameter, 0 if it has no gradient."""
        gradients: dict[Tensor, Tensor] = {}
        pairs = (
            pair
            for assignment in self._stage_assignments
            for pair in zip(assignment.parameters, assignment.gradients, strict=True)
        )
        # Copies the gradient: the next batch overwrites the shared memory.
        for parameter, buffer in compress(pairs, has_gradient):
            gradients[parameter] = gradients[parameter] + buffer if parameter in gradients else buffer.clone()
        return gradients

    def _fork_stages(self) -> RunningStages:
        # A ring: worker -> stages -> worker.
        channel_pairs = [TensorChannel.create_pair() for _ in range(len(self._stage_assignments) + 1)]
        worker_channels = channel_pairs[0][0], channel_pairs[-1][1]
        # Idle OpenMP threads keep spinning on their cores while a stage waits. GOMP_SPINCOUNT=0 would prevent this, but
        # is not set: with it, an MLP took 4 times as long on 2 threads as on 1.
        # The call below returns freed memory to the kernel, so that the forked stages do not keep copies of it.
        return_freed_memory_to_os()
        pids = [
            fork_and_run(partial(self._run_stage_process, stage_index, channel_pairs))
            for stage_index in range(1, len(channel_pairs))
        ]
        for channel in (end for pair in channel_pairs for end in pair if end not in worker_channels):
            channel.close()
        return RunningStages(pids, worker_channels)

    def _run_stage_process(
        self, stage_index: int, channel_pairs: Sequence[tuple[TensorChannel, TensorChannel]]
    ) -> None:
        self.running_stages = None  # closes this child's inherited connections to the previous set of stages
        stage_channels = channel_pairs[stage_index - 1][1], channel_pairs[stage_index][0]
        prev_channel, next_channel = stage_channels
        for channel in (end for pair in channel_pairs for end in pair if end not in stage_channels):
            channel.close()
        stage = PipelineStage(
            stage_index, self._stage_assignments[stage_index - 1], self._layers, prev_channel, next_channel
        )
        set_process_name(f"{Path('/proc/self/comm').read_text(encoding='utf-8').strip()}.{stage_index}")
        stage.free_other_stages_parameters()
        torch.set_autocast_enabled("cpu", False)  # each batch enables autocast again if it needs it
        with suspend_activation_checkpointing():
            stage.serve()


class RunningStages:
    """Handle to running stage processes. To pass a batch through them, use it as a context manager, which yields the
    connections to the first stage and from the last stage. If a stage dies, the worker kills itself, and is replaced
    like any other lost worker."""

    def __init__(self, pids: list[int], worker_channels: tuple[TensorChannel, TensorChannel]) -> None:
        self.pids = pids
        self._channels = worker_channels
        self._worker_pid = os.getpid()

    def __enter__(self) -> tuple[TensorChannel, TensorChannel]:
        return self._channels

    def __exit__(self, error_type: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if isinstance(error, ChannelClosedError):
            sys.stderr.write("a process that computes layers of this worker has died, so the worker ends\n")
            sys.stderr.flush()
            kill_process(os.getpid())
        if error is not None:  # the stages are still busy with this batch, so the next batch starts new stages
            self.close()

    def close(self) -> None:
        for pid in self.pids:
            kill_process(pid)
            os.waitpid(pid, 0)
        for channel in self._channels if self.pids else ():
            channel.close()
        self.pids.clear()

    def __del__(self) -> None:
        if os.getpid() == self._worker_pid:  # a forked copy of the worker must not kill the worker's stages
            self.close()


def _shared_zeros_like(name: str, tensors: Sequence[Tensor], *, reserved: bool = True) -> list[Tensor]:
    """Returns zeros like ``tensors``, in memory that forked processes share. Raises HostError."""
    starts = [0, *accumulate(-(-tensor.nbytes // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES for tensor in tensors)]
    size = segment.round_up_to_page(starts[-1])
    fd = segment.create(name, size, () if reserved else ((0, size, 0),))
    memory = segment.attach(fd)
    os.close(fd)
    return [
        torch.frombuffer(memory, dtype=t.dtype, offset=start, count=t.numel()).view(t.shape) if t.numel() else t.clone()
        for t, start in zip(tensors, starts, strict=False)
    ]
