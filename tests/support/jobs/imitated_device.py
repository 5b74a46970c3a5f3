"""Accelerators made of Python, for machines without one: ``tensor.to(DEVICE)`` moves a tensor to the first,
``tensor.to(f"{DEVICE}:1")`` to the second.

The CPU computes what torch calls on the device, so training there must come to the same bits. A copy between host and
device with ``non_blocking=True`` ends only when the thread waits for the device, as with a GPU: until then a target on
the host holds NaN, and a source on the host must not change. Other copies, and reading a value (``item()``), wait for
the device; ``waits()`` counts that.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch.utils._pytree import tree_leaves, tree_map

try:
    from torch.utils.backend_registration import _DummyBackendModule, _setup_privateuseone_for_python_backend
except ImportError:
    pytest.skip("this PyTorch has no devices made of Python", allow_module_level=True)

DEVICE = "imitated"
_READING = ("_local_scalar_dense", "equal", "is_nonzero", "nonzero")  # operators that give values to the host


class _Stream(threading.local):
    """The copies that a thread has queued. Each worker of a test is a thread."""

    def __init__(self) -> None:
        self.queued: list[Callable[[], None]] = []
        self.device = 0  # the current device
        self.waits: Counter[str] = Counter()
        torch.autograd.set_multithreading_enabled(False)  # so that hooks of backward run in this thread, too

    def wait(self, reason: str) -> None:
        self.waits[reason] += 1
        queued, self.queued = self.queued, []
        for finish in queued:
            finish()


_stream = _Stream()
_data: Any = torch.Tensor.data


def waits() -> Counter[str]:
    """Returns how often this thread has waited for the device, by reason. ``waits().clear()`` begins anew."""
    return _stream.waits


class OnDevice(torch.Tensor):
    """A tensor on the device. ``plain`` has its values, on the CPU."""

    plain: torch.Tensor

    @staticmethod
    def __new__(cls, values: torch.Tensor, index: int = 0) -> OnDevice:
        made: OnDevice = torch.Tensor._make_wrapper_subclass(
            cls,
            values.size(),
            strides=values.stride(),
            storage_offset=values.storage_offset(),
            dtype=values.dtype,
            layout=values.layout,
            device=torch.device(DEVICE, index),
        )
        made.plain = values
        return made

    @property
    def data(self) -> torch.Tensor:
        return self.detach()

    @data.setter
    def data(self, other: OnDevice) -> None:
        _data.__set__(self, other)
        self.plain = other.plain

    def data_ptr(self) -> int:
        return self.plain.data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.plain.untyped_storage()

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        return f"{self.plain} on {self.device}"

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return _call(func, *args, **(kwargs or {}))


def _call(func: Any, *args: Any, **kwargs: Any) -> Any:
    """Calls torch's operator ``func`` with the tensors' values."""
    name = func._schema.name.removeprefix("aten::")
    if name == "copy_":
        return _copy(*args, **kwargs)
    if name == "_foreach_copy_":
        for target, source in zip(*args[:2], strict=True):
            _copy(target, source, *args[2:], **kwargs)
        return None
    to = kwargs.get("device")
    if name == "_to_copy" and to is not None and to.type != args[0].device.type:
        made = torch.empty_like(_on_cpu(args[0]), dtype=kwargs.get("dtype"))
        return _copy(
            made if to.type == "cpu" else OnDevice(made, to.index or 0), args[0], kwargs.get("non_blocking", False)
        )
    if name in _READING:
        _stream.wait(name)
    is_each = name.startswith("_foreach")  # the same operator for each item of the lists
    devices = (
        [to] if to is not None else [_device_of(name, operands) for operands in _items(args, kwargs, is_each=is_each)]
    )
    on_cpu = tree_map(_on_cpu, (args, kwargs))
    result = func(*on_cpu[0], **on_cpu[1])
    operands = {id(value.plain): value for value in (*args, *kwargs.values()) if isinstance(value, OnDevice)}

    def on_device(value: Any, device: torch.device) -> Any:
        if not isinstance(value, torch.Tensor) or device.type == "cpu":
            return value
        # given: it was changed.
        return operands[id(value)] if id(value) in operands else OnDevice(value, device.index or 0)

    if is_each and result is not None:
        return [on_device(value, device) for value, device in zip(result, devices, strict=True)]
    return tree_map(lambda value: on_device(value, devices[0]), result)


def _items(args: Any, kwargs: Any, *, is_each: bool) -> Any:
    """Returns the arguments that are computed together. ``is_each``: the items of lists are computed one by one."""
    return zip(*(arg for arg in args if isinstance(arg, list | tuple)), strict=True) if is_each else [(args, kwargs)]


def _device_of(name: str, operands: Any) -> torch.device:
    """Returns the device that computes with these tensors. As with CUDA, all must be on one; a number may be on any."""
    tensors = [leaf for leaf in tree_leaves(operands) if isinstance(leaf, torch.Tensor)]
    numbers = {tensor.device for tensor in tensors if isinstance(tensor, OnDevice)} or {torch.device("cpu")}
    devices = {tensor.device for tensor in tensors if tensor.dim()} or numbers
    if len(devices) > 1:
        raise RuntimeError(f"{name}: expected all tensors to be on the same device, but found {devices}")
    return devices.pop()


def _on_cpu(value: Any) -> Any:
    if isinstance(value, torch.device):
        return torch.device("cpu")
    return value.plain if isinstance(value, OnDevice) else value


def _copy(target: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    values = _on_cpu(source).clone()
    if source.device == target.device or not non_blocking:
        if source.device != target.device:
            _stream.wait("copy")
        _on_cpu(target).copy_(values)
    elif isinstance(target, OnDevice):
        target.plain.copy_(values)
        _stream.queued.append(lambda: _check_unchanged(source, values))
    else:
        target.fill_(torch.nan if target.is_floating_point() else 0)
        _stream.queued.append(lambda: _finish_copy(target, values))
    return target


def _finish_copy(target: torch.Tensor, values: torch.Tensor) -> None:
    with torch.no_grad():
        target.copy_(values)


def _check_unchanged(source: torch.Tensor, values: torch.Tensor) -> None:
    assert torch.equal(source, values), "the host wrote over what a queued copy still reads"


class Gloo(torch.distributed.ProcessGroupGloo):
    """Process groups for this device. Like NCCL's, they do not wait for it, and refuse transposed tensors."""

    def allreduce(self, tensors: Any, *options: Any) -> Any:
        if not all(tensor.is_contiguous() for tensor in tensors):
            raise ValueError("Tensors must be contiguous")
        return super().allreduce(tree_map(_on_cpu, tensors), *options)


class _Module(_DummyBackendModule):
    """``torch.imitated``."""

    def device_count(self) -> int:
        return 2

    def current_device(self) -> int:
        return _stream.device

    @contextmanager
    def device(self, device: Any) -> Iterator[None]:
        before, _stream.device = _stream.device, device if isinstance(device, int) else device.index
        try:
            yield
        finally:
            _stream.device = before

    def get_rng_state(self) -> torch.Tensor:
        return torch.get_rng_state()

    def set_rng_state(self, state: torch.Tensor) -> None:
        torch.set_rng_state(state)

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]


def _make_operators() -> None:
    """Makes torch's Python objects of all operators. If two threads made one at the same time, torch 2.13 would use the
    object that is dropped."""
    for name in torch._C._dispatch_get_all_op_names():
        library, _, operator = name.partition("::")
        if library == "aten":
            packet, _, overload = operator.partition(".")
            getattr(getattr(torch.ops.aten, packet), overload or "default")


_make_operators()
# The first backward pass starts a thread for each device. Then forked processes could not compute gradients any more.
torch.ones(1, requires_grad=True).backward()
_setup_privateuseone_for_python_backend(DEVICE, backend_module=_Module())
torch.accelerator.synchronize = lambda device=None: _stream.wait("synchronize")  # a Python device's own does nothing
_library = torch.library.Library("_", "IMPL")
_library.fallback(_call, "PrivateUse1")
