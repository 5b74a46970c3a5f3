"""Spreads the layers of a worker's model over several GPUs of the worker's own process.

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
from typing import Any, TypeVar

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from paceline.core.memory.run_state import ReportWaiting
from paceline.core.process.devices import chosen_devices, is_on_devices
from paceline.errors import ConfigError
from paceline.extensions.layouts.deferred_layers import DeferredTensor, patch_autograd_function
from paceline.extensions.layouts.equivalence_check import SeenBatch, observe
from paceline.extensions.layouts.layer_partitioning import choose, cut, refusal
from paceline.extensions.layouts.layer_tracing import Chain, propose
from paceline.extensions.layouts.layers import Layer, LayerCall, allow_reentrant_checkpoints, compute, out_of_checkpoint
from paceline.extensions.layouts.pipeline_schedule import micro_batches
from paceline.extensions.layouts.pipelined_model import PipelinedModel, check_not_compiled, instead, refuse
from paceline.extensions.layouts.run_and_restore import in_place
from paceline.system.machine_load import count_gpus

T = TypeVar("T")
_STATES = 4  # training needs 4 times the parameters' memory: values, gradients and AdamW's two moments


def devices_for(model: nn.Module, stages: int) -> list[torch.device]:
    """Returns one device for each of the ``stages`` pipeline stages, the model's own device first. Returns an empty
    list if the model is on the CPU, where forked processes serve as stages. Raises ConfigError."""
    kinds = {parameter.device for parameter in model.parameters()}
    if not is_on_devices(kinds):
        if torch.backends.cuda.is_built() and count_gpus():
            raise ConfigError(
                "--layout needs the GPU hidden if the model is on the CPU",
                why="it computes the layers in forked processes, where torch refuses to work once it has seen a GPU",
                fix="CUDA_VISIBLE_DEVICES= paceline run ..., or move the model to the GPU before run.wrap",
            )
        return []
    check_not_compiled(model)
    devices = chosen_devices() or _devices_from(min(kinds, key=str))
    if len(devices) < stages:
        raise ConfigError(
            f"pipeline:{stages} needs {stages} GPUs for each worker, and this process has {len(devices)}",
            fix=f"--layout pipeline:{len(devices)}" if len(devices) > 1 else "run without --layout",
        )
    if kinds != {devices[0]}:
        where = ", ".join(sorted(map(str, kinds)))
        raise refusal(model, f"all its parameters must be on {devices[0]} before the first batch, and are on {where}")
    return devices[:stages]


def _devices_from(first: torch.device) -> list[torch.device]:
    """Returns all visible devices of the same type as ``first``, beginning with ``first``."""
    count = torch.get_device_module(first).device_count()
    return [torch.device(first.type, (first.index + place) % count) for place in range(count)]


class DeviceStages(PipelinedModel):
    """Runs ``model`` as a pipeline over several ``devices``, from its first training batch on. The model must start on
    ``devices[0]``.

    ``moved``: called when parameters have been moved to other devices.
    """

    def __init__(
        self,
        model: nn.Module,
        devices: Sequence[torch.device],
        parts: int,
        tell: Callable[[str], None],
        moved: Callable[[], None],
        waiting: ReportWaiting = nullcontext,
    ) -> None:
        super().__init__(len(devices), parts, tell, waiting, None)
        self.names = [*map(str, devices)]
        self._devices, self._moved = devices, moved
        allow_reentrant_checkpoints()
        patch_autograd_function()
        instead(model, self.run)

    def peaks(self) -> list[int]:
        return [torch.cuda.max_memory_allocated(device) for device in self._devices if device.type == "cuda"]

    def choose(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Chain:
        before = dict(vars(self))

        def aside(work: Callable[[], T]) -> T:
            try:
                return in_place(model, work)
            finally:
                vars(self).update(before)

        def proposed(staying: Collection[type]) -> Chain:
            own, named = pytree.tree_map_only(Tensor, torch.clone, (args, kwargs))  # the model may mutate its inputs
            return propose(model, own, named, staying, stages=self._stages, apart=True)

        whole = replace(aside(partial(proposed, ())), by_sample=None)

        def seen(chain: Chain | None, exact: bool) -> SeenBatch:
            """Runs the trial batch. The reference run (``chain`` is None) also uses all devices, because the model may
            not fit on one, but it does not split the batch."""
            self.was_tried, self._waiting, self._tell = True, nullcontext, refuse
            self.use(model, chain or whole)
            return observe(model, args, kwargs, exact=exact)

        return choose(model, proposed, seen, self._tell, aside)

    def use(self, model: nn.Module, chain: Chain) -> None:
        super().use(model, chain)
        weights = [_bytes(layer.module) for layer in self._layers]
        rest = _bytes(model) - sum(weights)  # parameter bytes outside the pipelined layers, kept on the first device
        room = [_free_bytes(device) for device in self._devices]
        room[0] += sum(weights) - (_STATES - 1) * rest
        sizes = [_STATES * own + kept for own, kept in zip(weights, chain.activations, strict=True)]
        self._bounds = cut(chain.work, self._stages, sizes, room)

    def _plan(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], usual: Callable[[], Any]) -> None:
        super()._plan(model, args, kwargs, usual)
        if self._chain is not None:
            self._evaluates = True
            self._place()
            self._moved()
            for layers, device in self._placed():
                for layer in layers if device != self._devices[0] else ():
                    instead(layer.module, partial(_call_on, device, self._devices[0]))

    def _placed(self) -> Iterable[tuple[Sequence[Layer], torch.device]]:
        """Returns (layers, device) for each pipeline stage."""
        shares = (self._layers[start:stop] for start, stop in pairwise(self._bounds))
        return zip(shares, self._devices, strict=True)

    def _place(self) -> None:
        """Moves each layer's parameters, gradients and buffers to its stage's device, unless they are already there."""
        has_moved = False
        for layers, device in self._placed():
            for tensor in (t for layer in layers for t in (*layer.module.parameters(), *layer.module.buffers())):
                if tensor.device != device:
                    gradient, tensor.grad, has_moved = tensor.grad, None, True
                    tensor.data = tensor.data.to(device)
                    tensor.grad = None if gradient is None else gradient.to(device)
        if has_moved:
            torch.clear_autocast_cache()  # the cache may hold casts of the parameters on their old devices

    def again(self, calls: Mapping[int, LayerCall], given: Sequence[Tensor]) -> Tensor:
        return self.compute(calls, given)

    def compute(self, calls: Mapping[int, LayerCall], given: Sequence[Tensor]) -> Tensor:
        """Passes a batch through all devices, in micro-batches if it is for training."""
        assert self._chain is not None
        self._place()
        self.passed = True
        by_sample, parts = self._chain.by_sample, self._parts if torch.is_grad_enabled() else 1
        called, outputs = [self._layers[number] for number in calls], []
        with out_of_checkpoint():
            for x, *others in micro_batches(given, by_sample, parts):
                for layers, device in self._placed():
                    x, *others = (tensor.to(device, non_blocking=True) for tensor in (x, *others))
                    with _current(device):
                        x = compute([layer for layer in layers if layer in called], x, others)
                outputs.append(x)
        output = torch.cat(outputs) if len(outputs) > 1 else outputs[0]
        return output.to(self._devices[0], non_blocking=True)


def _call_on(
    device: torch.device,
    home: torch.device,
    layer: nn.Module,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    usual: Callable[[], Any],
) -> Any:
    """Calls a layer that lives on ``device`` from code whose tensors are on the device ``home``. Moves the arguments to
    ``device``, and the output back."""
    if any(isinstance(leaf, DeferredTensor) for leaf in pytree.tree_leaves((args, kwargs))):
        output = usual()  # with a placeholder argument, the layer normally only records the call
        return pytree.tree_map(lambda leaf: leaf.to(home) if type(leaf) is Tensor else leaf, output)
    args, kwargs = pytree.tree_map_only(Tensor, lambda tensor: tensor.to(device), (args, kwargs))
    with _current(device):
        output = nn.Module.__call__(layer, *args, **kwargs)
    return pytree.tree_map_only(Tensor, lambda tensor: tensor.to(home), output)


def _current(device: torch.device) -> AbstractContextManager[Any]:
    """Returns a context that makes ``device`` the current device. Triton and flash-attn launch their kernels on the
    current device, not on the device of their tensors."""
    return nullcontext() if device.type == "cpu" else torch.get_device_module(device).device(device)


def _bytes(module: nn.Module) -> int:
    return sum(parameter.nbytes for parameter in module.parameters())


def _free_bytes(device: torch.device) -> float:
    if device.type != "cuda":
        return math.inf
    unused = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return torch.cuda.mem_get_info(device)[0] + unused
