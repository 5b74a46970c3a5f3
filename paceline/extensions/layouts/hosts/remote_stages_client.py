"""A worker's connection to its pipeline stages, the processes on other hosts that compute layers of the worker's model.

The worker frees the memory of these layers. Their parameters stay in the model as proxy tensors. Frozen ones also stay
in the worker's temporary files, so that neither a checkpoint nor a save must fetch them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from msgspec import msgpack
from torch import Tensor, nn, optim

from paceline.core.memory import disk_tensors
from paceline.core.memory.channel import ChannelClosedError
from paceline.core.params import optimizers
from paceline.errors import ConfigError, WorkersLost
from paceline.extensions.layouts.captured_values import CapturedValuesSnapshot
from paceline.extensions.layouts.host_partitioning import StageResources
from paceline.extensions.layouts.hosts import stage_commands
from paceline.extensions.layouts.layer_calls import PipelineLayer, layer_parameters
from paceline.network.remote_tensor_accessor import LocalCopy, RemoteTensorAccessor, tensor_crc
from paceline.network.remote_tensors import (
    RemoteTensor,
    convert_to_remote_tensor,
    make_remote_gradient,
)
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import (
    READ,
    READ_STATE,
    SCALE_GRADIENTS,
    WRITE,
    WRITE_STATE,
    GradientNormRequest,
    TensorRef,
    encode_argument,
)
from paceline.system.process_memory import return_freed_memory_to_os

ChannelPair = tuple[Any, Any]  # connections to the first stage and from the last stage
_ACCESS_COMMANDS = (READ, READ_STATE, WRITE, WRITE_STATE)


class RemoteStagesClient:
    """Handle to one worker's pipeline stages on other hosts. Use it in a ``with`` block to send a batch through
    them. ``has_replicas``: True if other workers' steps change the stages too."""

    def __init__(self, channels: ChannelPair, *, has_replicas: bool = False) -> None:
        self._first_and_last_channels = channels
        self.version = None if has_replicas else 0  # as in ``RemoteTensorAccessor``
        self.released_name = ""  # of a tensor that is back in the worker, so that the stages' layers are outdated
        self.frozen_copies = dict[TensorRef, LocalCopy]()
        self.recent_copies = dict[TensorRef, LocalCopy]()  # kept until the next batch or step

    def measure_hosts(self) -> list[StageResources]:
        """Blocks until the scripts of all stages have reached their first batch."""
        return msgpack.decode(self.request(stage_commands.MEASURE_HOSTS, [])[0], type=list[StageResources])

    def assign_layers(self, model: nn.Module, layers: Sequence[PipelineLayer], bounds: Sequence[int]) -> None:
        """Sends those of the layers' tensors that a stage's own script has built with other values."""
        answer, _ = self.request(
            stage_commands.ASSIGN_LAYERS,
            stage_commands.StageLayerPlan([layer.recorded_call for layer in layers], list(bounds)),
        )
        crc_by_name = msgpack.decode(answer, type=stage_commands.StageLayerPlan).crc_by_name
        remote_ids = {id(tensor) for layer in layers[bounds[1] :] for tensor in _parameters_and_buffers(layer.module)}
        parameters = dict(model.named_parameters())
        buffers = dict(model.named_buffers())
        self.parameters = layer_parameters(layers[bounds[1] :])
        self._captured_values_snapshot = CapturedValuesSnapshot(layers[bounds[1] :])
        self._buffer_names = set(buffers)
        self._name_by_parameter_id = {id(parameter): name for name, parameter in parameters.items()}
        for name, tensor in (*parameters.items(), *buffers.items()):
            if id(tensor) in remote_ids:
                owner = _StageTensorOwner(self, TensorRef(name))
                if (crc := tensor_crc(tensor)) != crc_by_name.get(name):
                    owner.put(tensor)
                with torch.inference_mode(False):
                    if not tensor.requires_grad:
                        self.frozen_copies[owner.tensor_ref] = owner.set_local_copy(_values_in_file(tensor), crc)
                    convert_to_remote_tensor(tensor, owner)
        return_freed_memory_to_os()

    def find_changed_value(self) -> str:
        """Returns the name of a value that the stages' layers read, and that the script has changed; else ""."""
        return self._captured_values_snapshot.find_changed_value_name()

    def stages_for_batch(self, *, restart: bool = False) -> tuple[RemoteStagesClient, str]:
        """Returns ``self``, because stages on other hosts are never restarted. If the script has changed a value that
        the layers read, also returns that value's name, else "". The stages keep using the value from when they
        started. Raises ConfigError if that value is a buffer."""
        changed = self.find_changed_value()
        if changed in self._buffer_names:
            raise ConfigError(
                f"the script has assigned a new tensor to the buffer {changed}",
                why="a process on another machine computes this layer, and has the old tensor",
                fix=f"copy the values into the buffer: model.get_buffer({changed!r}).copy_(new)",
            )
        return self, changed

    def __enter__(self) -> ChannelPair:
        return self._first_and_last_channels

    def __exit__(self, error_type: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        self._outdate_copies()
        if isinstance(error, ChannelClosedError):
            raise _lost_stage_error() from None

    def _outdate_copies(self) -> None:
        self.recent_copies.clear()
        if self.version is not None:
            self.version += 1

    def close(self) -> None:
        for channel in self._first_and_last_channels:
            channel.close()

    def request(self, command: str, argument: Any, tensors: Sequence[Tensor] = ()) -> tuple[bytes, list[Tensor]]:
        """Sends a command through all stages, and returns the answer. Raises WorkersLost if a stage has ended."""
        if command not in _ACCESS_COMMANDS:
            self._outdate_copies()
        first_stage, last_stage = self._first_and_last_channels
        try:
            first_stage.send(TensorHeader(0, 0, 1, command=command, argument=encode_argument(argument)), tensors)
            header, received = last_stage.receive()
        except ChannelClosedError:
            raise _lost_stage_error() from None
        if header.failure:
            raise RuntimeError(f"In a process that computes layers of this worker:\n{header.failure}")
        return header.argument, received

    def broadcast_parameters(self) -> None:
        """Copies the parameters of worker 0's stages to the stages of all other workers. Each worker must call this."""
        self.request(stage_commands.BROADCAST_PARAMETERS, None)

    # --- gradients ---

    def grad_overwrite_flags(self) -> bytes:
        """Returns one flag byte for each parameter of the stages: 1 if its next gradient overwrites the old one, 0 if
        it accumulates."""
        self._send_gradients_set_by_script()
        return bytes(parameter.grad is None for parameter in self.parameters)

    def collect_gradients(self, has_gradient: bytes) -> dict[Tensor, Tensor]:
        """Sets ``parameter.grad`` to a proxy tensor for each parameter that ``has_gradient`` flags as having a
        gradient. Returns an empty dict, because the real gradients stay in the stages."""
        for parameter, is_present in zip(self.parameters, has_gradient, strict=True):
            if is_present and parameter.grad is None:
                parameter.grad = make_remote_gradient(
                    parameter, self._remote_parameter_handle(parameter).gradient_owner()
                )
        return {}

    def _send_gradients_set_by_script(self) -> None:
        """Sends any gradients that the script itself has assigned to ``parameter.grad`` to the stages."""
        for parameter in self.parameters:
            if parameter.grad is not None and not isinstance(parameter.grad, RemoteTensor):
                owner = self._remote_parameter_handle(parameter).gradient_owner()
                owner.put(parameter.grad)
                parameter.grad = make_remote_gradient(parameter, owner)

    def _remote_parameter_handle(self, parameter: Tensor) -> _StageTensorOwner:
        return _StageTensorOwner(self, TensorRef(self._name_by_parameter_id[id(parameter)]))

    def averaged_gradient_norm(self, mask: bytes, norm_type: float, gradient_weights: dict[int, float]) -> float:
        """Returns the norm of the stages' averaged gradients. All workers in ``gradient_weights`` must call this.
        ``mask``: one byte for each parameter, 1 to include its gradient. ``gradient_weights``: worker's rank -> its
        gradient's factor in the weighted average."""
        self._send_gradients_set_by_script()
        payload, _ = self.request(
            stage_commands.COMPUTE_GRAD_NORM, GradientNormRequest(norm_type, mask, gradient_weights)
        )
        total = msgpack.decode(payload, type=GradientNormRequest).partial_norm
        return total if math.isinf(norm_type) else total ** (1 / norm_type)

    def scale_gradients(self, factor: float) -> None:
        self.request(SCALE_GRADIENTS, factor)

    def step_stage_optimizers(self, index: int, optimizer: optim.Optimizer, gradient_weights: dict[int, float]) -> None:
        """Makes the stages do a step of ``optimizer`` on their parameters. ``index``: the optimizer's position among
        those that the script has wrapped. ``gradient_weights``: worker's rank -> its gradient's factor in the weighted
        average."""
        self._send_gradients_set_by_script()
        mask = bytes(parameter.grad is not None for parameter in self.parameters)
        self.request(
            stage_commands.OPTIMIZER_STEP,
            stage_commands.StageStep(index, optimizers.get_hyperparameters(optimizer), mask, gradient_weights),
        )


class _StageTensorOwner(RemoteTensorAccessor):
    client: RemoteStagesClient

    @property
    def has_views(self) -> bool:
        return True

    @property
    def version(self) -> int | None:
        return self.client.version

    def gradient_owner(self) -> RemoteTensorAccessor:
        return _StageTensorOwner(self.client, TensorRef(self.tensor_ref.name, is_gradient=True))

    def set_local_copy(self, values: Tensor, checksum: int | None = None) -> LocalCopy:
        client = self.client
        kept = client.frozen_copies if self.tensor_ref in client.frozen_copies else client.recent_copies
        kept[self.tensor_ref] = super().set_local_copy(values, checksum)
        return kept[self.tensor_ref]

    def release(self) -> None:
        self.client.released_name = self.name
        self.client.frozen_copies.pop(self.tensor_ref, None)
        self.copies.clear()

    def saved(self) -> Tensor:
        return self.local_copy().values

    def restore(self, saved: Tensor) -> None:
        if not self.copies:
            self.put(saved)
        elif not torch.equal((copy := self.local_copy()).values, saved):
            copy.values.copy_(saved)
            copy.write_back()


def _values_in_file(tensor: Tensor) -> Tensor:
    if disk_tensors.is_in_file(tensor):
        return tensor.detach()
    return disk_tensors.file_backed_zeros(tensor.shape, tensor.dtype).copy_(tensor)


def _lost_stage_error() -> WorkersLost:
    return WorkersLost("a process that computes layers of this worker has ended", why="see the output of that process")


def _parameters_and_buffers(module: nn.Module) -> Iterable[Tensor]:
    yield from module.parameters()
    yield from module.buffers()
