"""Replaces the inside of ``DistributedDataParallel``: gradients are averaged in ``optimizer.step()``, not in backward.

The class itself is patched, since libraries recognize it with ``isinstance``. Buffers are broadcast as torch 2.13 does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor, nn
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel import DistributedDataParallel

from paceline.core.data.sample_count import iter_leaves
from paceline.extensions.ddp.refusals import refuse, refusing_function
from paceline.extensions.ddp.replay_log import ReplayLog, tensor_from_bytes, tensor_to_bytes

_UNSUPPORTED_ARGUMENTS = ("delay_all_reduce_named_params", "mixed_precision", "device_mesh")


class ModelTrainer(Protocol):
    rank: int
    log: ReplayLog
    is_exact: bool  # False at ``local:H``, where ranks have their own weights and a replay cannot be exact

    def register_model(self, model: nn.Module, *, sync_buffers: bool) -> None: ...

    def before_training_forward(self, inputs: Any, *, syncs_gradients: bool) -> None: ...

    def remember_outputs(self, outputs: list[Tensor]) -> None: ...


class ChangingBuffers:
    """Finds the buffers that forward passes change. Constant ones, such as masks, need no broadcast."""

    def __init__(self, model: nn.Module) -> None:
        self._slots = [(layer._buffers, name) for layer in model.modules() for name in layer._buffers]
        norms = (layer for layer in model.modules() if isinstance(layer, nn.modules.batchnorm._NormBase))
        norm_ids = {id(layer._buffers) for layer in norms}  # their kernels do not count versions
        self._is_changing = [id(buffers) in norm_ids for buffers, _ in self._slots]
        self._versions = self._read_versions()

    def _read_versions(self) -> list[tuple[int, int]]:
        tensors = (buffers.get(name) for buffers, name in self._slots)
        return [(id(each), 0 if each is None or each.is_inference() else each._version) for each in tensors]

    def before_forward(self) -> None:
        self._versions = self._read_versions()

    def after_forward(self) -> None:
        changes = zip(self._is_changing, self._versions, self._read_versions(), strict=True)
        self._is_changing = [is_changing or before != after for is_changing, before, after in changes]

    def __iter__(self) -> Iterator[Tensor]:
        for (buffers, name), is_changing in zip(self._slots, self._is_changing, strict=True):
            if is_changing and (buffer := buffers.get(name)) is not None:
                yield buffer

    def broadcast(self, rank: int, log: ReplayLog) -> None:
        if buffers := list(self):
            data = msgspec.msgpack.encode([tensor_to_bytes(buffer) for buffer in buffers] if rank == 0 else [])
            result = log.collective("the broadcast of DistributedDataParallel's buffers", data, lambda parts: parts[0])
            for buffer, part in zip(buffers, msgspec.msgpack.decode(result, type=list[bytes]), strict=False):
                if len(part) == buffer.nbytes:  # a cache may have grown to another size on each rank
                    buffer.data.copy_(tensor_from_bytes(part, buffer))


def patch_distributed_data_parallel(trainer: ModelTrainer) -> None:
    def init(self: Any, module: nn.Module, device_ids: Any = None, *args: Any, **options: Any) -> None:
        options |= zip(("output_device", "dim", "broadcast_buffers"), args, strict=False)
        for name in filter(options.get, _UNSUPPORTED_ARGUMENTS):
            refuse(f"DistributedDataParallel({name}=...)")
        if getattr(module, "_ddp_params_and_buffers_to_ignore", None) or options.get("init_sync") is False:
            refuse("parameters that DistributedDataParallel does not synchronize")
        nn.Module.__init__(self)
        self.module, self.process_group = module, torch.distributed.distributed_c10d._get_default_group()
        self.device = next(module.parameters()).device
        self.device_type, self.dim = self.device.type, options.get("dim", 0)
        self.device_ids = [self.device.index] if device_ids and self.device_type != "cpu" else None
        self.output_device = self.device_ids and self.device_ids[0]
        self.require_backward_grad_sync = self.require_forward_param_sync = True
        self.find_unused_parameters = self.static_graph = False
        sync_buffers = options.get("broadcast_buffers") is not False
        self.forward_sync_buffers = options.get("forward_sync_buffers", None)
        if self.forward_sync_buffers is None:
            vars(self)["broadcast_buffers"] = self.forward_sync_buffers = sync_buffers
        self.reducer = SimpleNamespace(_rebuild_buckets=_do_nothing, prepare_for_backward=_do_nothing)  # for Lightning
        self._changing_buffers = ChangingBuffers(module)
        trainer.register_model(module, sync_buffers=sync_buffers)

    def before_forward(self: Any, inputs: Any) -> None:
        is_training = torch.is_grad_enabled()
        if is_training:
            trainer.before_training_forward(inputs, syncs_gradients=self.require_backward_grad_sync)
        if self.require_forward_param_sync and self.forward_sync_buffers and (trainer.is_exact or not is_training):
            self._changing_buffers.broadcast(trainer.rank, trainer.log)
        self._changing_buffers.before_forward()

    def after_forward(self: Any, output: Any) -> None:
        self._changing_buffers.after_forward()
        self.require_forward_param_sync = torch.is_grad_enabled() and self.require_backward_grad_sync
        if torch.is_grad_enabled():
            trainer.remember_outputs([leaf for leaf in iter_leaves(output) if isinstance(leaf, Tensor)])
            if trainer.is_exact:
                trainer.log.remember_tensors(list(self._changing_buffers))

    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        outside_compilation(before_forward, self, (args, kwargs))
        if self.device_ids:
            (args,), (kwargs,) = _to_kwargs(args, kwargs, self.device, False)
        output = self.module(*args, **kwargs)
        outside_compilation(after_forward, self, output)
        return output

    patched: Any = DistributedDataParallel
    patched.__init__, patched.forward, patched.__getstate__, patched.__setstate__ = init, forward, _getstate, _setstate
    patched._get_ddp_logging_data, patched._set_static_graph = lambda _: {}, _do_nothing
    patched.register_comm_hook = patched._register_builtin_comm_hook = refusing_function("DDP's register_comm_hook")
    patched.join = patched.join_hook = refusing_function("DDP's join for uneven inputs")


def outside_compilation(function: Callable[..., Any], *args: Any) -> Any:
    """Calls ``function`` so that ``torch.compile`` does not trace it."""
    return (torch.compiler.disable(function) if torch.compiler.is_compiling() else function)(*args)


def _getstate(model: nn.Module) -> dict[str, Any]:
    left_out = ("process_group", "reducer", "_changing_buffers")
    return {name: value for name, value in vars(model).items() if name not in left_out}


def _setstate(model: Any, state: dict[str, Any]) -> None:
    nn.Module.__setstate__(model, state)
    model.process_group, model._changing_buffers = torch.distributed.group.WORLD, ChangingBuffers(model.module)


def _do_nothing(*_: Any) -> None:
    pass
