"""Sends batches forward through a worker's pipeline stages, and their gradients backward.

A batch passes through all processes in micro-batches (GPipe, Huang et al. 2019). Sending to the first stage and
receiving from the last stage are nodes in the worker's autograd graph.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from paceline.core.memory.run_state import ReportWaiting
from paceline.core.params.flat_layout import is_remote
from paceline.errors import ConfigError, format_warning
from paceline.extensions.layouts.forked_stages import ForkedStages
from paceline.extensions.layouts.layer_calls import (
    LayerCall,
    PipelineLayer,
    layer_parameters,
    read_layer_settings,
    run_layers,
    suspend_activation_checkpointing,
)
from paceline.extensions.layouts.layer_tracing import LayerChain
from paceline.extensions.layouts.micro_batches import find_batched_inputs, split_into_micro_batches
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import encode_argument
from paceline.system.process_memory import peak_bytes_per_process


class GPipeSchedule:
    """Runs the forward and backward passes of layers through the worker and its pipeline stages.

    ``bounds``: process k computes the layers ``[bounds[k], bounds[k + 1])``; process 0 is the worker.
    ``num_micro_batches``: the maximum number of micro-batches. ``remote``: the stages on other hosts; if None, local
    stages are forked at the first batch.
    """

    def __init__(
        self,
        chain: LayerChain,
        layers: Sequence[PipelineLayer],
        bounds: Sequence[int],
        num_micro_batches: int,
        notify_user: Callable[[str], None],
        report_waiting: ReportWaiting,
        remote: Any = None,
    ) -> None:
        self._layer_chain = chain
        self._layers = layers
        self._layer_boundaries = bounds
        self._max_micro_batches = num_micro_batches
        self._notify_user = notify_user
        self._report_waiting = report_waiting
        self._remote_stages = remote
        # Handle to the stages, remote or forked; None until local stages are first needed.
        self._stages_handle: Any = remote
        self.num_batches_started = 0
        self.idle_percentages = list[int]()  # of each stage after the worker
        self.batch_ids_to_free: list[int] = []  # IDs of finished forward passes, whose activations the stages may free
        self._num_pending_gradients = 0  # micro-batches whose gradients the worker has not received yet
        self._last_sent_layer_settings = read_layer_settings(layers)
        # A dummy input, so that backward reaches the remote stages even if no local parameter needs a gradient.
        self._dummy_grad_input = torch.zeros((), requires_grad=remote is not None, device="cpu")
        # Number of the last batch before which the script changed a value that the layers read, such as a global.
        self._last_batch_with_value_change = 0
        self._has_warned_of_changed_value = False
        self._should_refork_every_batch = False

    def peak_memory_bytes(self) -> list[int]:
        """Returns the peak memory of the worker and of each stage in bytes. Empty if there are no stages."""
        return peak_bytes_per_process(self._stages_handle.pids) if isinstance(self._stages_handle, ForkedStages) else []

    def close(self) -> None:
        """Ends the stage processes. The next training batch starts new ones."""
        if self._stages_handle is not None:
            self._stages_handle.close()

    def forward(self, calls: Mapping[int, LayerCall], inputs: Sequence[Tensor]) -> Tensor:
        """Passes a batch through the layers in ``calls``. ``inputs``: the first layer's input, then all other tensors
        that the model passed to these layers."""
        layers = [self._layers[index] for index in calls]
        arguments = {index: call.encoded_arguments for index, call in calls.items()}
        new_arguments = {
            i: each for i, each in arguments.items() if each != self._layer_chain.layers[i].encoded_arguments
        }
        if new_arguments:
            layers = [self._layers[index].with_arguments(each) for index, each in arguments.items()]
        local_layers = layers[: sum(index < self._layer_boundaries[1] for index in calls)]
        # If all called layers belong to one stage, there is nothing to pipeline, so run them here.
        if self._remote_stages is None and len({bisect(self._layer_boundaries, index) for index in calls}) == 1:
            return run_layers(layers, inputs[0], inputs[1:])
        stages, previous_stages = self._prepare_stages_for_batch()
        if stages is None:
            return run_layers(layers, inputs[0], inputs[1:])
        trains = torch.is_grad_enabled()
        is_batched = find_batched_inputs(inputs, self._layer_chain.is_input_batched, is_as_traced=not new_arguments)
        slices = split_into_micro_batches(inputs, is_batched, self._max_micro_batches)
        num_micro_batches = len(slices)
        settings = read_layer_settings(self._layers)
        sent_settings = self._last_sent_layer_settings
        # A default seed, in case a layer begins to use the RNG later.
        seed = torch.initial_seed() % 2**62 + self.num_batches_started
        if self._layer_chain.uses_rng:
            seed = int(torch.randint(1, 2**62, (), device="cpu"))
        header = TensorHeader(
            self.num_batches_started,
            0,
            num_micro_batches,
            trains,
            seed=seed,
            argument=encode_argument(new_arguments) if new_arguments else b"",
            changed_attributes={
                key: value for key, value in settings.items() if key not in sent_settings or sent_settings[key] != value
            },
            dropped_forward_ids=tuple(self.batch_ids_to_free),
            autocast_dtype=str(torch.get_autocast_dtype("cpu"))[6:] if torch.is_autocast_enabled("cpu") else "",
            used_layers_mask=b""
            if len(calls) == len(self._layers)
            else bytes(n in calls for n in range(len(self._layers))),
        )
        self.batch_ids_to_free.clear()
        batch = _InFlightBatch(self, stages, self.num_batches_started, num_micro_batches)
        token = self._dummy_grad_input
        trainable = [p for p in layer_parameters(layers[len(local_layers) :]) if p.requires_grad and not is_remote(p)]
        expected: Tensor | None = None
        with self._report_waiting(), stages as (first_stage, last_stage), suspend_activation_checkpointing():
            for micro_batch_index, (x, *extra_inputs) in enumerate(slices):
                sent = [run_layers(local_layers, x, extra_inputs), *extra_inputs]
                needs_grad = bytes(tensor.requires_grad for tensor in sent)
                values = [tensor.detach() for tensor in sent]
                if previous_stages is not None and not micro_batch_index:
                    expected = self._run_on_previous_stages(
                        previous_stages, replace(header, requires_grad_mask=needs_grad), values
                    )
                first_stage.send(replace(header, microbatch=micro_batch_index, requires_grad_mask=needs_grad), values)
                if trains:
                    token = _SendMicroBatchFunction.apply(
                        batch, token, len(sent), *sent, *([] if micro_batch_index else trainable)
                    )
            outputs = [_raise_if_stage_failed(*last_stage.receive())[1][0] for _ in range(num_micro_batches)]
            self._last_sent_layer_settings = settings
            output: Tensor = _ConcatMicroBatchesFunction.apply(batch, token, outputs)
        if previous_stages is not None and not _are_close(expected, outputs[0]):
            if self.num_batches_started > 2:  # at batch 2, the previous stages have computed only their first batch
                raise ConfigError(
                    f"in batch {self.num_batches_started} or before, the script has changed something that layers in "
                    "other processes read",
                    why="these processes are copies of the worker, and compute with the old value",
                    fix="pass what changes to the layers as an argument; or run without --layout",
                )
            self._should_refork_every_batch = True
        return output

    def _prepare_stages_for_batch(self) -> tuple[Any, Any]:
        """Returns (the stages for this batch, the previous stages). The first is None if the worker must run all
        layers.

        Forked stages can miss a change that the script makes to its state. To detect this, new stages are forked at
        batches 2, 4, 8, ..., and the previous stages compute one micro-batch for comparison. For all other batches, the
        second value is None.
        """
        if self._stages_handle is None:
            self._stages_handle = ForkedStages(self._layers, self._layer_boundaries)
        if self._num_pending_gradients:  # the last backward pass failed, so the stages must be restarted
            self._stages_handle.close()
            self._num_pending_gradients = 0
        self.num_batches_started += 1
        is_due = self._remote_stages is None and self.num_batches_started & (self.num_batches_started - 1) == 0
        previous_stages = (
            self._stages_handle.running_stages
            if is_due and self._stages_handle.pids and not self._should_refork_every_batch
            else None
        )
        stages, changed = self._stages_handle.stages_for_batch(restart=is_due or self._should_refork_every_batch)
        if changed:
            if stages is None:
                self._warn_of_changed_value(
                    changed, "it needs a gradient, so these batches are not computed in parallel"
                )
            elif stages is self._remote_stages:
                self._warn_of_changed_value(changed, "the processes on other machines still compute with the old value")
            elif self._last_batch_with_value_change == self.num_batches_started - 1:
                self._warn_of_changed_value(changed, "the processes that compute layers are restarted for each batch")
            self._last_batch_with_value_change = self.num_batches_started
        return stages, None if changed else previous_stages

    def _warn_of_changed_value(self, changed: str, why: str) -> None:
        if not self._has_warned_of_changed_value:
            self._has_warned_of_changed_value = True
            what = f"the model's layers read {changed}, which changes between batches"
            self._notify_user(format_warning(what, why=why, fix="pass it to the layers as an argument"))

    def _run_on_previous_stages(self, stages: Any, header: TensorHeader, tensors: list[Tensor]) -> Tensor | None:
        """Runs one micro-batch through ``stages`` for comparison. Returns the output, or None if a stage fails.
        Restores the layers' buffers afterwards."""
        saved_buffers = [buffer.clone() for buffer in self._stages_handle.buffers]
        with stages as (first_stage, last_stage):
            first_stage.send(header, tensors)
            response, outputs = last_stage.receive()
        with torch.no_grad():
            for buffer, value in zip(self._stages_handle.buffers, saved_buffers, strict=True):
                buffer.copy_(value)
        return None if response.failure else outputs[0]

    def send_output_gradient(self, batch: _InFlightBatch, gradient: Tensor) -> None:
        """Sends the gradient of a batch's output to the last stage, in micro-batches, from last to first."""
        if torch.is_grad_enabled() or batch.has_run_backward:
            what = "two backward passes of a batch" if batch.has_run_backward else "a gradient of gradients"
            raise ConfigError(
                f"a layout does not allow {what}",
                why="the processes free a batch's activations after its backward pass",
                fix="add the losses and call backward() once, or run without --layout",
            )
        if self._remote_stages is not None and not torch._C._will_engine_execute_node(
            get_gradient_edge(self._dummy_grad_input).node
        ):
            raise ConfigError(
                "a layout over several machines cannot compute gradients of selected tensors only",
                why="each machine adds the gradients of its own parameters to parameter.grad",
                fix="call loss.backward(), or run without --layout",
            )
        batch.has_run_backward = True
        self._num_pending_gradients = batch.num_micro_batches
        overwrite_flags = self._stages_handle.grad_overwrite_flags()
        slices = gradient.tensor_split(batch.num_micro_batches) if batch.num_micro_batches > 1 else [gradient]
        with batch.stages as (_, last_stage):
            for index, gradient_slice in enumerate(reversed(slices)):
                last_stage.send(
                    TensorHeader(
                        batch.batch_id,
                        index,
                        batch.num_micro_batches,
                        grad_reset_mask=b"" if index else overwrite_flags,
                    ),
                    [gradient_slice],
                )

    def receive_gradients(self, batch: _InFlightBatch) -> tuple[list[Tensor], dict[Tensor, Tensor]]:
        """Waits for one micro-batch's backward pass through the stages. Returns the gradients of the first stage's
        inputs, and the gradients of the stages' parameters. The latter are empty until the last micro-batch."""
        with self._report_waiting(), batch.stages as (first_stage, _):
            header, tensors = _raise_if_stage_failed(*first_stage.receive())
        self._num_pending_gradients -= 1
        self.idle_percentages = [*header.argument]
        return tensors, {} if self._num_pending_gradients else self._stages_handle.collect_gradients(
            header.has_grad_mask
        )


class _InFlightBatch:
    """A batch whose activations the stages keep until its backward pass, or until autograd frees its graph."""

    def __init__(self, schedule: GPipeSchedule, stages: Any, batch_id: int, num_micro_batches: int) -> None:
        self.schedule = schedule
        self.stages = stages
        self.batch_id = batch_id
        self.num_micro_batches = num_micro_batches
        self.has_run_backward = False

    def __del__(self) -> None:
        self.schedule.batch_ids_to_free.append(self.batch_id)


class _SendMicroBatchFunction(torch.autograd.Function):
    """Autograd node for a micro-batch that was sent to the first stage. Its backward pass waits for that stage's
    gradients.

    Autograd runs the newest nodes first. So the worker runs backward through its own layers for this micro-batch while
    the stages work on the next one. ``token``: a dummy tensor that orders the backward pass, so that the output's
    gradient is sent to the stages first. ``tensors``: the inputs sent to the first stage (``sent`` is their number),
    then the stages' parameters.
    """

    @staticmethod
    def forward(ctx: Any, batch: _InFlightBatch, token: Tensor, sent: int, *tensors: Tensor) -> Tensor:
        ctx.batch = batch
        ctx.sent = sent
        ctx.parameters = tensors[sent:]
        return torch.zeros((), device="cpu")

    @staticmethod
    def backward(ctx: Any, token: Tensor) -> Any:
        gradients, stage_gradients = ctx.batch.schedule.receive_gradients(ctx.batch)
        remaining = iter(gradients)
        needs_grad = ctx.needs_input_grad[3 : 3 + ctx.sent]
        input_gradients = [
            next(remaining) if index == 0 or is_needed else None for index, is_needed in enumerate(needs_grad)
        ]
        return None, token, None, *input_gradients, *map(stage_gradients.get, ctx.parameters)


class _ConcatMicroBatchesFunction(torch.autograd.Function):
    """Autograd node that concatenates the last stage's micro-batch outputs. Its backward pass sends the gradient to the
    last stage."""

    @staticmethod
    def forward(ctx: Any, batch: _InFlightBatch, token: Tensor, outputs: list[Tensor]) -> Tensor:
        ctx.batch = batch
        return torch.cat(outputs) if len(outputs) > 1 else outputs[0]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        ctx.batch.schedule.send_output_gradient(ctx.batch, gradient)
        return None, torch.zeros((), device="cpu"), None


def _raise_if_stage_failed(header: TensorHeader, tensors: list[Tensor]) -> tuple[TensorHeader, list[Tensor]]:
    if header.failure:
        what = header.failure.strip().rpartition("\n")[2]
        raise RuntimeError(f"{what}\n\nIn the process that computes this layer:\n{header.failure}")
    return header, tensors


def _are_close(expected: Tensor | None, actual: Tensor) -> bool:
    """True if two results of the same computation are equal up to rounding, or if training has diverged."""
    if expected is None or expected.shape != actual.shape or expected.dtype != actual.dtype:
        return False
    if torch.equal(expected, actual):
        return True
    scale = float(actual.abs().max())
    return (
        not math.isfinite(scale)
        or float((expected - actual).abs().max()) <= 100 * torch.finfo(expected.dtype).eps * scale
    )
