"""A pipeline stage: a process that computes some layers of a worker's model, forward and backward. The stage is forked
from the worker, shares the parameters' memory with the worker, and ends with the worker."""

from __future__ import annotations

import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any

import torch
from msgspec import msgpack
from msgspec.structs import replace
from torch import Tensor, nn

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.extensions.layouts.layer_calls import (
    PipelineLayer,
    apply_layer_settings,
    remove_post_accumulate_hooks,
    run_layers,
    surrogate_loss,
)
from paceline.network.tensor_channel import TensorChannel, TensorHeader
from paceline.system.process_memory import return_freed_memory_to_os

if TYPE_CHECKING:
    from paceline.network.remote_tensor_channel import RemoteTensorChannel

# Descriptor that sets ``tensor.data`` even if the tensor's class overrides ``data``.
_tensor_data_descriptor: Any = torch.Tensor.data


@dataclass(frozen=True)
class StageAssignment:
    layers: Sequence[PipelineLayer]
    parameters: Sequence[nn.Parameter]
    gradients: list[Tensor]  # a gradient for each parameter, in memory shared with the worker


class PipelineStage:
    """A pipeline stage: computes some consecutive layers of a worker's model. ``all_layers``: the layers of all stages.
    ``prev_channel``, ``next_channel``: connections to the previous and the next process. Activations flow from
    ``prev_channel`` to ``next_channel``, and gradients flow back."""

    def __init__(
        self,
        stage_index: int,
        assignment: StageAssignment,
        all_layers: Sequence[PipelineLayer],
        prev_channel: TensorChannel | RemoteTensorChannel,
        next_channel: TensorChannel | RemoteTensorChannel,
    ) -> None:
        self._stage_index = stage_index
        self._layer_assignment = assignment
        self._all_layers = all_layers
        self._prev_channel = prev_channel
        self._next_channel = next_channel
        first = all_layers.index(assignment.layers[0])
        self._layer_range = slice(first, first + len(assignment.layers))
        # (ID of the forward pass, micro-batch index) -> this stage's inputs and output, kept for the backward pass
        self._saved_activations: dict[tuple[int, int], tuple[list[Tensor], Tensor]] = {}
        self._grad_versions_before_backward: list[int] = []
        self._first_batch_time_s: float | None = None
        self._idle_s = 0.0

    def serve(self) -> None:
        """Computes micro-batches until the worker ends. Then raises ChannelClosedError."""
        for parameter in self._layer_assignment.parameters:
            remove_post_accumulate_hooks(parameter)
        while True:
            # Handle only one ready connection per poll, since ``_handle_message`` may also drain the others.
            start_s = time.monotonic()
            channel = wait(self._channels_to_poll())[0]
            if self._first_batch_time_s is not None:
                self._idle_s += time.monotonic() - start_s
            self._handle_message(channel)

    def _channels_to_poll(self) -> list[Any]:
        return [self._prev_channel, self._next_channel]

    def _handle_message(self, channel: Any) -> None:
        """Receives from one neighbour process, computes, and sends the result to the other neighbour process."""
        step, destination = (
            (self._forward, self._next_channel)
            if channel is self._prev_channel
            else (self._backward, self._prev_channel)
        )
        header, tensors = channel.receive()
        if not header.failure:
            try:
                header, tensors = step(header, *tensors)
            except Exception:  # noqa: BLE001  the error is sent to the worker, which raises it
                header = replace(header, failure=traceback.format_exc()[-10_000:])
                tensors = []
        destination.send(header, tensors)

    def free_other_stages_parameters(self) -> None:
        """Frees this process's copies of the parameters and gradients that belong to layers of other stages."""
        local_parameters = set(self._layer_assignment.parameters)
        for parameter in {p for layer in self._all_layers for p in layer.module.parameters()} - local_parameters:
            parameter.grad = None
            _tensor_data_descriptor.__set__(parameter, torch.empty(0, dtype=parameter.dtype, device="cpu"))
        return_freed_memory_to_os()

    def _forward(self, header: TensorHeader, x: Tensor, *extra_inputs: Tensor) -> tuple[TensorHeader, list[Tensor]]:
        if header.microbatch == 0:
            self._apply_batch_settings(header)
        if header.needs_backward and self._first_batch_time_s is None:
            self._first_batch_time_s = time.monotonic()
        arguments = msgpack.decode(header.argument, type=dict[int, Any]) if header.argument else {}
        layers = [
            layer.with_arguments(arguments[index]) if index in arguments else layer
            for index, layer in enumerate(self._layer_assignment.layers, self._layer_range.start)
        ]
        inputs = [
            tensor.requires_grad_(bool(flag))
            for tensor, flag in zip((x, *extra_inputs), header.requires_grad_mask, strict=True)
        ]
        with torch.set_grad_enabled(header.needs_backward):
            torch.set_autocast_enabled("cpu", bool(header.autocast_dtype))
            try:
                used = header.used_layers_mask[self._layer_range] or bytes([1]) * len(layers)
                y = run_layers([*compress(layers, used)], x, extra_inputs)
            finally:
                torch.set_autocast_enabled("cpu", False)  # the backward pass reuses the forward pass's dtypes
        if header.needs_backward:
            self._saved_activations[header.forward_id, header.microbatch] = inputs, y
        header = replace(header, requires_grad_mask=bytes([y.requires_grad]) + header.requires_grad_mask[1:])
        return header, [tensor.detach() for tensor in (y, *extra_inputs)]

    def _apply_batch_settings(self, header: TensorHeader) -> None:
        # Avoid torch.autocast(), which would cast the parameters again for each micro-batch.
        torch.clear_autocast_cache()  # the cache still has copies of the old parameters
        if header.autocast_dtype:
            torch.set_autocast_dtype("cpu", DTYPES_BY_NAME[header.autocast_dtype])
        if header.seed:  # seeds only the CPU's RNG: torch.manual_seed also seeds all GPUs, which takes 0.2 ms
            torch.default_generator.manual_seed(header.seed + self._stage_index)
        apply_layer_settings(self._all_layers, header.changed_attributes)
        for key in [key for key in self._saved_activations if key[0] in header.dropped_forward_ids]:
            del self._saved_activations[key]

    def _backward(
        self, header: TensorHeader, gradient: Tensor, *extra_gradients: Tensor
    ) -> tuple[TensorHeader, list[Tensor]]:
        parameters = self._layer_assignment.parameters
        gradients = self._layer_assignment.gradients
        if header.microbatch == 0:
            first = len(header.grad_reset_mask) - len(parameters)
            for parameter, buffer, overwrite in zip(parameters, gradients, header.grad_reset_mask[first:], strict=True):
                if parameter.requires_grad:
                    parameter.grad = buffer.zero_() if overwrite else buffer
            header = replace(header, grad_reset_mask=header.grad_reset_mask[:first])
            self._grad_versions_before_backward = [buffer._version for buffer in gradients]
        # The backward pass handles the micro-batches in reverse order.
        inputs, y = self._saved_activations.pop((header.forward_id, header.num_microbatches - 1 - header.microbatch))
        if y.requires_grad:
            surrogate_loss(y, gradient).backward()
        if header.microbatch == header.num_microbatches - 1:
            has_gradient = [
                buffer._version != version
                for buffer, version in zip(gradients, self._grad_versions_before_backward, strict=True)
            ]
            header = replace(header, has_grad_mask=bytes(has_gradient) + header.has_grad_mask)
        input_gradients = [
            torch.zeros_like(tensor) if tensor.grad is None else tensor.grad
            for tensor in inputs
            if tensor is inputs[0] or tensor.requires_grad
        ]
        # Adds the later stages' gradients for inputs that several stages use.
        for input_gradient, later_gradient in zip(input_gradients[1:], extra_gradients, strict=False):
            input_gradient += later_gradient
        idle_percentage = round(100 * self._idle_s / (time.monotonic() - (self._first_batch_time_s or 0.0)))
        return replace(header, argument=bytes([idle_percentage]) + header.argument), input_gradients
