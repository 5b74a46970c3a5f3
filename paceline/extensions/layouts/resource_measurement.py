"""Measures what a host has for its layers, and what each layer of a model needs."""

from __future__ import annotations

import math
import platform
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.autograd.graph import saved_tensors_hooks
from torch.multiprocessing.reductions import StorageWeakRef

from paceline.core.memory import disk_tensors
from paceline.extensions.layouts.host_partitioning import HostPartitioner, LayerMemory, StageResources
from paceline.extensions.layouts.layer_calls import force_eager_mode
from paceline.extensions.layouts.layer_tracing import LayerChain
from paceline.system import host_limits
from paceline.system.host_identity import host_id
from paceline.system.process_memory import return_freed_memory_to_os

_MATRIX_SIZE = 256
_TIMING_S = 1.0
_MIN_TIMED_PARAMETERS = 10**6  # a smaller model mostly waits for Python and the network


def measure_host(model: nn.Module, optimizers: Sequence[optim.Optimizer], exchange_copies: int) -> StageResources:
    """``exchange_copies``: the copies of a trained parameter that this process needs to average its gradient."""
    return_freed_memory_to_os()
    parameters = [*model.parameters()]
    heap_bytes = sum(p.nbytes for p in parameters if not disk_tensors.is_in_file(p))  # these count among the layers
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    state_copies = max((2 if "betas" in group else int(bool(group.get("momentum"))) for group in groups), default=0)
    floats = [parameter for parameter in parameters if parameter.is_floating_point() and parameter.itemsize > 1]
    is_large = sum(map(Tensor.numel, floats)) >= _MIN_TIMED_PARAMETERS
    return StageResources(
        host_name=platform.node(),
        host_id=host_id(),
        free_bytes=host_limits.page_cache_capacity_bytes() + heap_bytes,
        trained_copies=2 + state_copies + exchange_copies,
        flops_per_s=_time_matrix_products(max(floats, key=Tensor.numel).dtype) if is_large else 1.0,
        swap_bytes=host_limits.free_swap_bytes(),
    )


def _time_matrix_products(dtype: torch.dtype) -> float:
    """Returns this host's FLOP/s. Uses the fastest product, since other programs may slow down the rest."""
    matrix = torch.ones(_MATRIX_SIZE, _MATRIX_SIZE, dtype=dtype, device="cpu")
    product = torch.empty_like(matrix)
    fastest_s = math.inf
    deadline_s = time.thread_time() + _TIMING_S  # so that a busy host gets as many tries
    while time.thread_time() < deadline_s:
        start_s = time.perf_counter()
        torch.mm(matrix, matrix.T, out=product)
        fastest_s = min(fastest_s, time.perf_counter() - start_s)
    return 2 * _MATRIX_SIZE**3 / fastest_s


def measure_saved_tensors(model: nn.Module, forward: Callable[[], Any], chain: LayerChain) -> list[list[int]]:
    """Returns ``LayerChain.saved_sizes``, without keeping these tensors. Changes the model: call it in a fork."""
    modules = [model.get_submodule(layer.module_name) for layer in chain.layers]
    sizes: list[list[int]] = [[] for _ in range(len(modules) + 1)]
    seen = {StorageWeakRef(parameter.untyped_storage()) for parameter in model.parameters()}
    running = [len(modules)]  # a stack of the layers' indices
    num_calls = Counter[nn.Module]()

    def enter(module: nn.Module, _: Any) -> None:
        indices = [index for index, each in enumerate(modules) if each is module]
        running.append(indices[num_calls[module] % len(indices)])
        num_calls[module] += 1

    def leave(*_: Any) -> None:
        running.pop()

    def record(tensor: Tensor) -> None:
        if tensor.layout is torch.strided and (storage := StorageWeakRef(tensor.untyped_storage())) not in seen:
            seen.add(storage)
            sizes[running[-1]].append(tensor.untyped_storage().nbytes())

    for module in {*modules}:
        module.register_forward_pre_hook(enter)
        module.register_forward_hook(leave)
    model.train()
    with torch.enable_grad(), force_eager_mode(), saved_tensors_hooks(record, lambda saved: saved):
        forward()
    return sizes


def make_partitioner(model: nn.Module, chain: LayerChain, stages: Sequence[StageResources]) -> HostPartitioner:
    parameters = [{*model.get_submodule(layer.module_name).parameters()} for layer in chain.layers]
    parameters.append({*model.parameters()}.difference(*parameters))
    *layers, rest = map(_layer_memory, parameters, chain.saved_sizes or [[]] * len(parameters))
    return HostPartitioner(stages, layers, rest)


def _layer_memory(parameters: Collection[Tensor], saved_sizes: Sequence[int]) -> LayerMemory:
    """A backward pass has two gradients of the largest activation. Unfused Adam has two temporary tensors, and autograd
    holds both gradients of a tied weight beside their sum."""
    trained_sizes = [parameter.nbytes for parameter in parameters if parameter.requires_grad]
    frozen_bytes = sum(parameter.nbytes for parameter in parameters) - sum(trained_sizes)
    return LayerMemory(frozen_bytes, sum(trained_sizes), sum(saved_sizes), 2 * max([0, *trained_sizes, *saved_sizes]))
