"""A worker's connection to its pipeline stages, the processes on other hosts that compute layers of the worker's model.

The worker frees the memory of these layers. Their parameters stay in the model as proxy tensors.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import msgpack
from torch import Tensor, nn, optim

from paceline.core.memory.channel import Closed
from paceline.core.params import optimizers
from paceline.errors import ConfigError, WorkersLost
from paceline.extensions.layouts.captured_values import OutsideValues
from paceline.extensions.layouts.hosts import stage_commands
from paceline.extensions.layouts.layers import Layer, parameters_of
from paceline.network.remote_tensors import RemoteTensor, TensorOwner, gradient_of, make_remote
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import SCALE, Norm, TensorRef, encode

Lines = tuple[Any, Any]  # connections to the first stage and from the last stage


class RemoteStages:
    """Handle to one worker's pipeline stages on other hosts. Use it in a ``with`` block to send a batch through
    them."""

    def __init__(self, model: nn.Module, layers: Sequence[Layer], bounds: Sequence[int], lines: Lines) -> None:
        self._lines = lines
        self.ask(stage_commands.LAYERS, stage_commands.StagePlan([layer.call for layer in layers], list(bounds)))
        away = {id(tensor) for layer in layers[bounds[1] :] for tensor in _tensors(layer.module)}
        parameters, buffers = dict(model.named_parameters()), dict(model.named_buffers())
        self.parameters = parameters_of(layers[bounds[1] :])
        self._outside = OutsideValues(layers[bounds[1] :])
        self._buffer_names = set(buffers)
        self._names = {id(parameter): name for name, parameter in parameters.items()}
        for name, tensor in (*parameters.items(), *buffers.items()):
            if id(tensor) in away:
                home = _LayerHome(self, TensorRef(name))
                home.put(tensor)
                make_remote(tensor, home)

    def stages_for_batch(self, *, anew: bool = False) -> tuple[RemoteStages, str]:
        """Returns ``self``, because stages on other hosts are never restarted. Also returns the name of a value that
        the layers read and the script has changed since the stages started, or "". The stages still use the old
        value. Raises ConfigError if that value is a buffer."""
        changed = self._outside.changed()
        if changed in self._buffer_names:
            raise ConfigError(
                f"the script has assigned a new tensor to the buffer {changed}",
                why="a process on another host computes this layer, and has the old tensor",
                fix=f"copy the values into the buffer: model.get_buffer({changed!r}).copy_(new)",
            )
        return self, changed

    def __enter__(self) -> Lines:
        return self._lines

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if isinstance(error, Closed):
            raise WorkersLost(
                "a process that computes layers of this worker has ended",
                why="see the output of that process",
            ) from None

    def close(self) -> None:
        for line in self._lines:
            line.close()

    def ask(self, order: str, told: Any, tensors: Sequence[Tensor] = ()) -> tuple[bytes, list[Tensor]]:
        """Sends a command through all stages, and returns the answer. Raises WorkersLost if a stage has ended."""
        with self as (ahead, behind):
            ahead.send(TensorHeader(0, 0, 1, order=order, told=encode(told)), tensors)
            note, found = behind.receive()
        if note.failure:
            raise RuntimeError(f"In a process that computes layers of this worker:\n{note.failure}")
        return note.told, found

    def share(self) -> None:
        """Copies the parameters of worker 0's stages to the stages of all other workers. Each worker must call this."""
        self.ask(stage_commands.SHARE, None)

    # --- gradients ---

    def fresh(self) -> bytes:
        """Returns one flag byte for each parameter of the stages: 1 if its next gradient overwrites the old one, 0 if
        it accumulates."""
        self._send_own()
        return bytes(parameter.grad is None for parameter in self.parameters)

    def gradients(self, got: bytes) -> dict[Tensor, Tensor]:
        """Sets ``parameter.grad`` to a proxy tensor for each parameter that ``got`` flags as having a gradient. Returns
        an empty dict, because the real gradients stay in the stages."""
        for parameter, has_one in zip(self.parameters, got, strict=True):
            if has_one and parameter.grad is None:
                parameter.grad = gradient_of(parameter, self._home(parameter).gradient())
        return {}

    def _send_own(self) -> None:
        """Sends the stages all gradients that the script itself has assigned to ``parameter.grad``."""
        for parameter in self.parameters:
            if parameter.grad is not None and not isinstance(parameter.grad, RemoteTensor):
                home = self._home(parameter).gradient()
                home.put(parameter.grad)
                parameter.grad = gradient_of(parameter, home)

    def _home(self, parameter: Tensor) -> _LayerHome:
        return _LayerHome(self, TensorRef(self._names[id(parameter)]))

    def norm_of_stages(self, chosen: bytes, order: float, averaged: dict[int, float]) -> float:
        """Returns the norm of the stages' averaged gradients. All workers in ``averaged`` must call this. ``chosen``:
        one byte for each parameter, 1 to include its gradient. ``averaged``: worker's rank -> its gradient's factor in
        the weighted average."""
        self._send_own()
        told, _ = self.ask(stage_commands.NORM, Norm(order, chosen, averaged))
        total = msgpack.decode(told, type=Norm).total
        return total if math.isinf(order) else total ** (1 / order)

    def scale(self, factor: float) -> None:
        self.ask(SCALE, factor)

    def step_stages(self, index: int, optimizer: optim.Optimizer, averaged: dict[int, float]) -> None:
        """Makes the stages do a step of ``optimizer`` on their parameters. ``index``: the optimizer's position among
        those that the script has wrapped. ``averaged``: worker's rank -> its gradient's factor in the weighted
        average."""
        self._send_own()
        mask = bytes(parameter.grad is not None for parameter in self.parameters)
        self.ask(stage_commands.STEP, stage_commands.StageStep(index, optimizers.settings(optimizer), mask, averaged))


class _LayerHome(TensorOwner):
    def gradient(self) -> TensorOwner:
        return TensorOwner(self.stages, TensorRef(self.which.name, gradient=True))


def _tensors(module: nn.Module) -> Iterable[Tensor]:
    yield from module.parameters()
    yield from module.buffers()
