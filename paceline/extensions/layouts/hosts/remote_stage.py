"""A pipeline stage on any host: a process that torchrun or Ray has started, and that computes some layers of a worker's
model.

The stage runs the same script as the worker, up to the first batch. Then the stage computes its own layers, and trains
their parameters with the script's optimizer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch
from msgspec import msgpack
from msgspec.structs import replace
from torch import Tensor, nn, optim

from paceline.core.memory.channel import Closed
from paceline.core.params import optimizers
from paceline.core.params.packing import Tensors, pack, unpack
from paceline.extensions.layouts.forked_stage import Share, Stage
from paceline.extensions.layouts.hosts import stage_commands
from paceline.extensions.layouts.hosts.stage_replicas import StageServer, StageSibling
from paceline.extensions.layouts.hosts.stage_ring import StageLines
from paceline.extensions.layouts.layers import layers_of, parameters_of
from paceline.network import tensor_commands
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import Norm, ParameterState, TensorRef, encode

_data: Any = torch.Tensor.data


def serve(number: int, model: nn.Module, steppers: Sequence[optim.Optimizer], lines: StageLines) -> None:
    """Computes the layers of stage ``number`` until the worker ends. The worker's first message assigns the layers.
    ``steppers``: the script's optimizers, in the order in which the script wrapped them."""
    try:
        note, _ = lines.before.receive()
        stage = RemoteStage(number, model, msgpack.decode(note.told, type=stage_commands.StagePlan), steppers, lines)
        lines.after.send(note)
        stage.serve()
    except Closed:
        pass
    finally:
        for line in (lines.before, lines.after, *lines.siblings.values()):
            line.close()


class RemoteStage(Stage):
    """A pipeline stage that was started as a separate process, and allocates memory only for its own layers."""

    def __init__(
        self,
        number: int,
        model: nn.Module,
        plan: stage_commands.StagePlan,
        steppers: Sequence[optim.Optimizer],
        lines: StageLines,
    ) -> None:
        layers = layers_of(model, plan.layers)
        parts = [parameters_of(layers[start:stop]) for start, stop in pairwise(plan.bounds[1:])]
        own, first = parts[number - 1], sum(map(len, parts[: number - 1]))
        self._place = slice(first, first + len(own))  # this stage's index range among the parameters of all stages
        mine = layers[plan.bounds[number] : plan.bounds[number + 1]]
        tensors = dict([*model.named_parameters(), *model.named_buffers()])
        here = {id(tensor) for layer in mine for tensor in (*layer.module.parameters(), *layer.module.buffers())}
        for tensor in tensors.values():
            is_own = id(tensor) in here
            _data.__set__(tensor, torch.empty_like(tensor) if is_own else tensor.new_zeros(()).expand(tensor.shape))
        self._tensors = {name: tensor for name, tensor in tensors.items() if id(tensor) in here}
        self._steppers = steppers
        for group in (group for stepper in steppers for group in stepper.param_groups):
            group["params"] = [parameter for parameter in group["params"] if id(parameter) in here]
        share = Share(mine, own, [torch.zeros_like(parameter) for parameter in own])
        super().__init__(number, share, layers, lines.before, lines.after)
        if lines.server is None:
            self._siblings: StageServer | StageSibling = StageServer(lines.siblings, own, self._place, self._answer)
        else:
            self._siblings = StageSibling(lines.server, own)

    def _lines(self) -> list[Any]:
        return [*super()._lines(), *self._siblings.lines]

    def _hear(self, line: Any) -> None:
        if any(line is one for one in self._siblings.lines):
            with torch.no_grad():
                self._siblings.receive(line)
        else:
            super()._hear(line)

    def _forward(self, note: TensorHeader, *tensors: Tensor) -> tuple[TensorHeader, list[Tensor]]:
        if not note.order:
            return super()._forward(note, *tensors)
        with torch.no_grad():
            return self._obey(note, list(tensors))

    def _obey(self, note: TensorHeader, tensors: list[Tensor]) -> tuple[TensorHeader, list[Tensor]]:
        """Handles a command from the worker. Returns the message for the next stage."""
        told = note.told
        match note.order:
            case tensor_commands.WRITE if (which := msgpack.decode(told, type=TensorRef)).name in self._tensors:
                self._find(which).copy_(tensors[0])
                return _done(), []
            case tensor_commands.READ if (which := msgpack.decode(told, type=TensorRef)).name in self._tensors:
                return _done(), [self._find(which).clone()]
            case tensor_commands.WRITE_STATE if (
                state := msgpack.decode(told, type=ParameterState)
            ).name in self._tensors:
                parameter = self._tensors[state.name]
                if (stepper := self._stepper_of(parameter)) is not None:
                    stepper.state[parameter] = unpack(state.document, dict(zip(state.keys, tensors, strict=True)))
                return _done(), []
            case tensor_commands.READ_STATE if (name := msgpack.decode(told)) in self._tensors:
                return self._read_state(name)
            case tensor_commands.SCALE:
                for gradient in self._share.gradients:
                    gradient.mul_(msgpack.decode(told))
            case stage_commands.SHARE:
                self._siblings.share()
            case stage_commands.NORM:
                norm = msgpack.decode(told, type=Norm)
                part = self._siblings.ask(norm, self._chosen(norm.chosen))
                total = max(norm.total, part) if math.isinf(norm.order) else norm.total + part
                return replace(note, told=encode(replace(norm, total=total))), []
            case stage_commands.STEP:
                step = msgpack.decode(told, type=stage_commands.StageStep)
                self._siblings.ask(step, self._chosen(step.chosen))
        return note, tensors

    def _find(self, which: TensorRef) -> Tensor:
        tensor = self._tensors[which.name]
        if not which.gradient:
            return tensor
        pairs = zip(self._share.parameters, self._share.gradients, strict=True)
        return next(gradient for parameter, gradient in pairs if parameter is tensor)

    def _stepper_of(self, parameter: Tensor) -> optim.Optimizer | None:
        given = ((stepper, group["params"]) for stepper in self._steppers for group in stepper.param_groups)
        return next((stepper for stepper, those in given if any(parameter is one for one in those)), None)

    def _read_state(self, name: str) -> tuple[TensorHeader, list[Tensor]]:
        parameter, tensors = self._tensors[name], Tensors()
        stepper = self._stepper_of(parameter)
        document = pack({} if stepper is None else dict(stepper.state.get(parameter, {})), tensors, "")
        copies = [tensor.clone() for tensor in tensors.values()]
        return _done(encode(ParameterState(name, document, list(tensors)))), copies

    def _chosen(self, mask: bytes) -> list[Tensor | None]:
        """Returns the gradients of this stage's parameters, None where ``mask`` has a 0. ``mask``: one byte for each
        parameter of all stages."""
        pairs = zip(self._share.gradients, mask[self._place], strict=True)
        return [gradient if has_one else None for gradient, has_one in pairs]

    def _answer(self, asked: Norm | stage_commands.StageStep, gradients: list[Tensor | None]) -> float:
        """Handles a request with the workers' averaged ``gradients``. For a norm request, returns this stage's
        contribution to the norm. For a step request, does the optimizer step and returns 0."""
        if isinstance(asked, Norm):
            order = asked.order
            norms = [float(torch.linalg.vector_norm(g, order, dtype=torch.float64)) for g in gradients if g is not None]
            return max(norms, default=0.0) if math.isinf(order) else sum(norm**order for norm in norms)
        for parameter, gradient in zip(self._share.parameters, gradients, strict=True):
            parameter.grad = gradient
        stepper = self._steppers[asked.optimizer]
        optimizers.load_settings(stepper, asked.settings)
        stepper.step()
        return 0.0


def _done(told: bytes = b"") -> TensorHeader:
    return TensorHeader(0, 0, 1, order=stage_commands.DONE, told=told)
