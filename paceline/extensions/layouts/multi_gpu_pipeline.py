"""Spreads the layers of a worker's model over several GPUs, all within the worker's own process.

    cuda:0:   embedding | h.0 h.1 on part 1, 2, 3, 4 ............ | norm, head, loss on the whole batch
    cuda:1:                       h.2 h.3 on part 1, 2, 3, 4

One thread launches the kernels of all devices, as CUDA computes asynchronously: while ``cuda:1`` computes a
micro-batch ("part" above), ``cuda:0`` computes the next one (GPipe, Huang et al. 2019). Autograd runs the backward pass
with a thread for each device. A copy between two GPUs waits for the work already queued on both. So no output is copied
back to ``cuda:0`` before all micro-batches have been queued there.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from paceline.core.memory.run_state import ReportWaiting
from paceline.core.process.gpu_assignment import devices_from_env, splits_model_within_process
from paceline.errors import ConfigError
from paceline.extensions.layouts.call_overrides import override_model_call
from paceline.extensions.layouts.deferred_layers import DeferredTensor, patch_autograd_function
from paceline.extensions.layouts.equivalence_check import BatchFingerprints, fingerprint_forward_backward
from paceline.extensions.layouts.layer_calls import (
    LayerCall,
    PipelineLayer,
    patch_reentrant_checkpointing,
    run_layers,
    suspend_activation_checkpointing,
)
from paceline.extensions.layouts.layer_partitioning import (
    cannot_pipeline_error,
    choose_verified_layers,
    partition_layers,
)
from paceline.extensions.layouts.layer_tracing import LayerChain, propose_layer_chain
from paceline.extensions.layouts.micro_batches import split_into_micro_batches
from paceline.extensions.layouts.pipelined_model import (
    PipelinedModel,
    check_not_compiled,
    raise_runtime_error,
)
from paceline.extensions.layouts.run_and_restore import run_and_restore_state
from paceline.system.host_load import count_gpus

_TRAINING_MEMORY_FACTOR = 4  # training needs 4 times the parameters' memory: values, gradients and AdamW's two moments


def select_stage_devices(model: nn.Module, num_stages: int) -> list[torch.device]:
    """Returns one device for each of the ``num_stages`` pipeline stages, the model's own device first. Returns an empty
    list if the model is on the CPU, where forked processes serve as stages. Raises ConfigError."""
    model_devices = {parameter.device for parameter in model.parameters()}
    if not splits_model_within_process(model_devices):
        if torch.backends.cuda.is_built() and count_gpus():
            raise ConfigError(
                "--layout needs the GPU hidden if the model is on the CPU",
                why="it computes the layers in forked processes, where torch refuses to work once it has seen a GPU",
                fix="CUDA_VISIBLE_DEVICES= paceline run ..., or move the model to the GPU before run.wrap",
            )
        return []
    check_not_compiled(model)
    devices = devices_from_env() or _devices_beginning_with_first(min(model_devices, key=str))
    if len(devices) < num_stages:
        raise ConfigError(
            f"pipeline:{num_stages} needs {num_stages} GPUs for each worker, and this process has {len(devices)}",
            fix=f"--layout pipeline:{len(devices)}" if len(devices) > 1 else "run without --layout",
        )
    if model_devices != {devices[0]}:
        where = ", ".join(sorted(map(str, model_devices)))
        raise cannot_pipeline_error(
            model, f"all its parameters must be on {devices[0]} before the first batch, and are on {where}"
        )
    return devices[:num_stages]


def _devices_beginning_with_first(first: torch.device) -> list[torch.device]:
    """Returns all visible devices of the same type as ``first``, beginning with ``first``."""
    count = torch.get_device_module(first).device_count()
    return [torch.device(first.type, (first.index + offset) % count) for offset in range(count)]


class MultiGpuPipeline(PipelinedModel):
    """Runs ``model`` as a pipeline over several ``devices``, from its first training batch on. The model must start on
    ``devices[0]``.

    ``on_parameters_moved``: called when parameters have been moved to other devices.
    """

    def __init__(
        self,
        model: nn.Module,
        devices: Sequence[torch.device],
        num_micro_batches: int,
        notify_user: Callable[[str], None],
        on_parameters_moved: Callable[[], None],
        report_waiting: ReportWaiting = nullcontext,
    ) -> None:
        super().__init__(len(devices), num_micro_batches, notify_user, report_waiting)
        self.stage_names = [*map(str, devices)]
        self._devices = devices
        self._on_parameters_moved = on_parameters_moved
        patch_reentrant_checkpointing()
        patch_autograd_function()
        override_model_call(model, self.call_model)

    def peak_memory_bytes(self) -> list[int]:
        return [torch.cuda.max_memory_allocated(device) for device in self._devices if device.type == "cuda"]

    def choose_layers_to_pipeline(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> LayerChain:
        saved_attributes = dict(vars(self))

        def run_isolated[T](work: Callable[[], T]) -> T:
            try:
                return run_and_restore_state(model, work)
            finally:
                vars(self).update(saved_attributes)

        def propose_layers(excluded_classes: Collection[type]) -> LayerChain:
            # Clone the inputs, since the model may modify them in place.
            cloned_args, cloned_kwargs = pytree.tree_map_only(Tensor, torch.clone, (args, kwargs))
            return propose_layer_chain(
                model,
                cloned_args,
                cloned_kwargs,
                excluded_classes,
                num_stages=self._num_stages,
                has_separate_memory=True,
            )

        unsplit_chain = replace(run_isolated(partial(propose_layers, ())), is_input_batched=None)

        def observe_batch(chain: LayerChain | None, exact: bool) -> BatchFingerprints:
            """Runs the trial batch. The reference run (``chain`` is None) also uses all devices, because the model may
            not fit on one, but it does not split the batch."""
            self.is_planned = True
            self._report_waiting = nullcontext
            self._notify_user = raise_runtime_error
            self.partition_layer_chain(model, chain or unsplit_chain)
            return fingerprint_forward_backward(model, args, kwargs, use_float64=exact)

        return choose_verified_layers(model, propose_layers, observe_batch, self._notify_user, run_isolated)

    def partition_layer_chain(self, model: nn.Module, chain: LayerChain) -> None:
        super().partition_layer_chain(model, chain)
        weights = [_parameter_bytes(layer.module) for layer in self._layers]
        # Parameter bytes outside the pipelined layers, kept on the first device.
        rest = _parameter_bytes(model) - sum(weights)
        free_bytes = [_free_bytes(device) for device in self._devices]
        free_bytes[0] += sum(weights) - (_TRAINING_MEMORY_FACTOR - 1) * rest
        sizes = [
            _TRAINING_MEMORY_FACTOR * weight_bytes + activation_bytes
            for weight_bytes, activation_bytes in zip(weights, chain.activation_bytes, strict=True)
        ]
        self._layer_boundaries = partition_layers(
            chain.layer_flops, self._num_stages, [sizes] * self._num_stages, free_bytes
        )

    def _plan_pipeline(
        self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], original_call: Callable[[], Any]
    ) -> None:
        super()._plan_pipeline(model, args, kwargs, original_call)
        if self._layer_chain is not None:
            self._is_eval_pipelined = True
            self._move_layers_to_devices()
            self._on_parameters_moved()
            for layers, device in self._layers_and_devices():
                for layer in layers if device != self._devices[0] else ():
                    override_model_call(layer.module, partial(_call_on_device, device, self._devices[0]))

    def _layers_and_devices(self) -> Iterable[tuple[Sequence[PipelineLayer], torch.device]]:
        stage_layers = (self._layers[start:stop] for start, stop in pairwise(self._layer_boundaries))
        return zip(stage_layers, self._devices, strict=True)

    def _move_layers_to_devices(self) -> None:
        """Moves each layer's parameters, gradients and buffers to its stage's device, unless they are already there."""
        has_moved = False
        for layers, device in self._layers_and_devices():
            for tensor in (t for layer in layers for t in (*layer.module.parameters(), *layer.module.buffers())):
                if tensor.device != device:
                    gradient, tensor.grad, has_moved = tensor.grad, None, True
                    tensor.data = tensor.data.to(device)
                    tensor.grad = None if gradient is None else gradient.to(device)
        if has_moved:
            torch.clear_autocast_cache()  # the cache may hold casts of the parameters on their old devices

    def recompute_layers(self, calls: Mapping[int, LayerCall], inputs: Sequence[Tensor]) -> Tensor:
        return self.compute_layers(calls, inputs)

    def compute_layers(self, calls: Mapping[int, LayerCall], inputs: Sequence[Tensor]) -> Tensor:
        """Passes a batch through all devices. A training batch is split into micro-batches."""
        assert self._layer_chain is not None
        self._move_layers_to_devices()
        self.was_batch_pipelined = True
        is_batched = self._layer_chain.is_input_batched
        num_micro_batches = self._num_micro_batches if torch.is_grad_enabled() else 1
        called = [self._layers[layer_index] for layer_index in calls]
        outputs = []
        with suspend_activation_checkpointing():
            for x, *extra_inputs in split_into_micro_batches(inputs, is_batched, num_micro_batches):
                for layers, device in self._layers_and_devices():
                    x, *extra_inputs = (tensor.to(device, non_blocking=True) for tensor in (x, *extra_inputs))
                    with _device_guard(device):
                        x = run_layers([layer for layer in layers if layer in called], x, extra_inputs)
                outputs.append(x)
        output = torch.cat(outputs) if len(outputs) > 1 else outputs[0]
        return output.to(self._devices[0], non_blocking=True)


def _call_on_device(
    device: torch.device,
    caller_device: torch.device,
    layer: nn.Module,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    original_call: Callable[[], Any],
) -> Any:
    """Calls a layer that lives on ``device`` from code whose tensors are on the device ``caller_device``. Moves the
    arguments to ``device``, and the output back."""
    if any(isinstance(leaf, DeferredTensor) for leaf in pytree.tree_leaves((args, kwargs))):
        output = original_call()  # with a placeholder argument, the layer normally only records the call
        return pytree.tree_map(lambda leaf: leaf.to(caller_device) if type(leaf) is Tensor else leaf, output)
    args, kwargs = pytree.tree_map_only(Tensor, lambda tensor: tensor.to(device), (args, kwargs))
    with _device_guard(device):
        output = nn.Module.__call__(layer, *args, **kwargs)
    return pytree.tree_map_only(Tensor, lambda tensor: tensor.to(caller_device), output)


def _device_guard(device: torch.device) -> AbstractContextManager[Any]:
    """Returns a context that makes ``device`` the current device. Triton and flash-attn launch their kernels on the
    current device, not on the device of their tensors."""
    return nullcontext() if device.type == "cpu" else torch.get_device_module(device).device(device)


def _parameter_bytes(module: nn.Module) -> int:
    return sum(parameter.nbytes for parameter in module.parameters())


def _free_bytes(device: torch.device) -> float:
    if device.type != "cuda":
        return math.inf
    unused = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return torch.cuda.mem_get_info(device)[0] + unused
