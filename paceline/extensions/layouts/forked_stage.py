"""A pipeline stage: a process that computes some layers of a worker's model, forward and backward. The stage is forked
from the worker, shares the parameters' memory with the worker, and ends with the worker."""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from paceline.core.params.flat_layout import DTYPES
from paceline.extensions.layouts.layers import Layer, compute, loss_with, without_hooks, write_modes
from paceline.network.tensor_channel import TensorChannel, TensorHeader
from paceline.system.process_memory import give_back

if TYPE_CHECKING:
    from paceline.network.remote_tensor_channel import RemoteLine

_data: Any = torch.Tensor.data  # descriptor that sets ``tensor.data`` even if the tensor's class overrides ``data``


@dataclass(frozen=True)
class Share:
    layers: Sequence[Layer]
    parameters: Sequence[nn.Parameter]
    gradients: Sequence[Tensor]  # a gradient for each parameter, in memory shared with the worker


class Stage:
    """A pipeline stage: computes some consecutive layers of a worker's model. ``chain``: the layers of all stages.
    ``before``, ``after``: connections to the previous and the next process. Activations flow from ``before`` to
    ``after``, and gradients flow back."""

    def __init__(
        self,
        number: int,
        share: Share,
        chain: Sequence[Layer],
        before: TensorChannel | RemoteLine,
        after: TensorChannel | RemoteLine,
    ) -> None:
        self._number, self._share, self._chain = number, share, chain
        self._before, self._after = before, after
        first = chain.index(share.layers[0])
        self._own_layers = slice(first, first + len(share.layers))
        # (ID of the forward pass, micro-batch index) -> this stage's inputs and output, kept for the backward pass
        self._computed: dict[tuple[int, int], tuple[list[Tensor], Tensor]] = {}
        self._versions: list[int] = []

    def serve(self) -> None:
        """Computes micro-batches until the worker ends. Then raises Closed."""
        for parameter in self._share.parameters:
            without_hooks(parameter)
        while True:
            self._hear(wait(self._lines())[0])  # handles one ready connection only: ``_hear`` may also drain the others

    def _lines(self) -> list[Any]:
        return [self._before, self._after]

    def _hear(self, line: Any) -> None:
        """Receives from one neighbour process, computes, and sends the result to the other neighbour process."""
        step, to = (self._forward, self._after) if line is self._before else (self._backward, self._before)
        note, tensors = line.receive()
        if not note.failure:
            try:
                note, tensors = step(note, *tensors)
            except Exception:  # noqa: BLE001  the error is sent to the worker, which raises it
                note, tensors = replace(note, failure=traceback.format_exc()[-10_000:]), []
        to.send(note, tensors)

    def forget_others(self) -> None:
        """Frees this process's copies of the parameters and gradients of other processes' layers."""
        own = set(self._share.parameters)
        for parameter in {p for layer in self._chain for p in layer.module.parameters()} - own:
            parameter.grad = None
            _data.__set__(parameter, torch.empty(0, dtype=parameter.dtype))
        give_back()

    def _forward(self, note: TensorHeader, x: Tensor, *others: Tensor) -> tuple[TensorHeader, list[Tensor]]:
        if note.part == 0:
            self._begin(note)
        given = [tensor.requires_grad_(bool(its)) for tensor, its in zip((x, *others), note.wanted, strict=True)]
        with torch.set_grad_enabled(note.trains):
            torch.set_autocast_enabled("cpu", bool(note.autocast))
            try:
                used = note.used[self._own_layers] or bytes([1]) * len(self._share.layers)
                y = compute([*compress(self._share.layers, used)], x, others)
            finally:
                torch.set_autocast_enabled("cpu", False)  # the backward pass reuses the forward pass's dtypes
        if note.trains:
            self._computed[note.call, note.part] = given, y
        note = replace(note, wanted=bytes([y.requires_grad]) + note.wanted[1:])
        return note, [tensor.detach() for tensor in (y, *others)]

    def _begin(self, note: TensorHeader) -> None:
        # Does not use torch.autocast(), which would convert the parameters again for each micro-batch.
        torch.clear_autocast_cache()  # the cache still has copies of the old parameters
        if note.autocast:
            torch.set_autocast_dtype("cpu", DTYPES[note.autocast])
        if note.seed:  # seeds only the CPU's RNG: torch.manual_seed also seeds all GPUs, which takes 0.2 ms
            torch.default_generator.manual_seed(note.seed + self._number)
        write_modes(self._chain, note.modes)
        for key in [key for key in self._computed if key[0] in note.dropped]:
            del self._computed[key]

    def _backward(self, note: TensorHeader, gradient: Tensor, *more: Tensor) -> tuple[TensorHeader, list[Tensor]]:
        parameters, gradients = self._share.parameters, self._share.gradients
        if note.part == 0:
            first = len(note.fresh) - len(parameters)
            for parameter, room, anew in zip(parameters, gradients, note.fresh[first:], strict=True):
                parameter.grad = room.zero_() if anew else room
            note = replace(note, fresh=note.fresh[:first])
            self._versions = [room._version for room in gradients]
        given, y = self._computed.pop((note.call, note.parts - 1 - note.part))  # micro-batches return in reverse order
        if y.requires_grad:
            loss_with(y, gradient).backward()
        if note.part == note.parts - 1:
            got = [room._version != version for room, version in zip(gradients, self._versions, strict=True)]
            note = replace(note, got=bytes(got) + note.got)
        back = [
            torch.zeros_like(one) if one.grad is None else one.grad
            for one in given
            if one is given[0] or one.requires_grad
        ]
        # Adds the later stages' gradients for inputs that several stages use.
        for its, later in zip(back[1:], more, strict=False):
            its += later
        return note, back
