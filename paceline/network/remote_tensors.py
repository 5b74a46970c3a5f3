"""Placeholder tensors whose values are stored in another process. They take no memory in this process.

An operation that reads such a tensor fetches its values first, and one that writes to it sends them back. So a script
can save the model, print a norm or load other weights as usual, only more slowly.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from msgspec import msgpack
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from paceline.core.memory import disk_tensors
from paceline.core.params.packing import TensorsByKey, pack, unpack
from paceline.network import tensor_commands
from paceline.network.tensor_commands import ParameterOptimizerState, TensorRef
from paceline.system.process_memory import return_freed_memory_to_os

_data_descriptor: Any = torch.Tensor.data
# ``_METADATA_METHODS``: tensor methods that read only metadata, such as the shape. ``_VALUE_ATTRIBUTES``: tensor
# attributes that read the values.
_METADATA_METHODS = {
    *("size", "dim", "ndimension", "numel", "nelement", "element_size", "stride", "storage_offset", "get_device"),
    *("is_floating_point", "is_complex", "is_signed", "is_contiguous", "is_shared", "is_pinned", "is_inference"),
    *("requires_grad_", "register_hook", "register_post_accumulate_grad_hook", "retain_grad", "__hash__", "__len__"),
}
_VALUE_ATTRIBUTES = {"data", "real", "imag", "T", "H", "mT", "mH"}


class CommandClient(Protocol):
    """A connection to another process. ``request`` sends a command, and returns the answer with its tensors."""

    def request(self, command: str, argument: Any, tensors: Sequence[Tensor] = ()) -> tuple[bytes, list[Tensor]]: ...


@dataclass(frozen=True)
class RemoteTensorAccessor:
    """Reads and writes a tensor that is stored in another process, and also its optimizer state."""

    client: CommandClient
    tensor_ref: TensorRef
    label: str = ""  # the tensor's name in this process's model, if the other process has another name for it

    @property
    def name(self) -> str:
        return self.label or self.tensor_ref.name

    def fetch(self) -> Tensor:
        _, (values,) = self.client.request(tensor_commands.READ, self.tensor_ref)
        return _move_out_of_heap(values)

    def put(self, values: Tensor) -> None:
        self.client.request(tensor_commands.WRITE, self.tensor_ref, [values.detach()])

    @property
    def is_private(self) -> bool:
        return False

    def saved(self) -> Tensor:
        """Returns the tensor's values for a checkpoint."""
        return self.fetch()

    def restore(self, saved: Tensor) -> None:
        self.put(saved)

    def state(self) -> dict[str, Any]:
        response, tensors = self.client.request(tensor_commands.READ_STATE, self.tensor_ref.name)
        state = msgpack.decode(response, type=ParameterOptimizerState)
        unpacked = unpack(state.packed_state, dict(zip(state.tensor_names, tensors, strict=True)))
        return dict(pytree.tree_map_only(Tensor, _move_out_of_heap, unpacked))

    def put_state(self, state: dict[str, Any]) -> None:
        tensors: TensorsByKey = {}
        argument = ParameterOptimizerState(self.tensor_ref.name, pack(state, tensors, ""), list(tensors))
        self.client.request(tensor_commands.WRITE_STATE, argument, list(tensors.values()))


def _move_out_of_heap(received: Tensor) -> Tensor:
    """Returns the tensor, or a copy in a file if it is large."""
    moved = disk_tensors.move_to_file_if_large(received)
    if moved is not received:
        # glibc often does not reuse the buffers of earlier tensors, so the heap would grow throughout a checkpoint.
        return_freed_memory_to_os()
    return moved


class RemoteTensor(Tensor):
    """A placeholder for a tensor that another process stores. ``home`` fetches and writes back its values."""

    is_remote = True

    home: RemoteTensorAccessor

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not _needs_values(func):
            with torch._C.DisableTorchFunctionSubclass():
                return func(*args, **kwargs)
        remote = {id(leaf): leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, RemoteTensor)}
        values = {key: leaf.home.fetch() for key, leaf in remote.items()}
        versions = {key: value._version for key, value in values.items()}
        for key, leaf in remote.items() if torch.is_grad_enabled() else ():
            # Track gradients for the fetched values: the loss may depend on them, e.g. through a weight penalty.
            if leaf.requires_grad and hasattr(leaf.home, "gradient_owner"):
                values[key].requires_grad_().register_post_accumulate_grad_hook(partial(_accumulate_gradient, leaf))
        args, kwargs = pytree.tree_map(lambda leaf: values.get(id(leaf), leaf), (args, kwargs))
        result = func(*args, **kwargs)
        for key, value in values.items():
            if value._version != versions[key]:
                remote[key].home.put(value)
        return result

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        copied: Tensor = self.detach().clone()
        if isinstance(self, nn.Parameter):
            copied = nn.Parameter(copied, self.requires_grad)
        memo[id(self)] = copied
        return copied


class RemoteParameter(RemoteTensor, nn.Parameter): ...


def _needs_values(func: Any) -> bool:
    """True if this function of torch needs the values of its arguments."""
    if type(func).__name__ == "method-wrapper":  # gets or sets an attribute, such as ``tensor.grad``
        return getattr(func.__self__, "__name__", "") in _VALUE_ATTRIBUTES
    return getattr(func, "__name__", "") not in _METADATA_METHODS


def _accumulate_gradient(parameter: Tensor, fetched: Tensor) -> None:
    """Adds the gradient of ``fetched``, a temporary copy of the parameter's values, to ``parameter.grad``."""
    gradient, fetched.grad = fetched.grad, None
    assert gradient is not None
    with torch.no_grad():
        if parameter.grad is None:
            parameter.grad = gradient  # the next optimizer step sends this gradient to the other process
        else:
            parameter.grad.add_(gradient)


def convert_to_remote_tensor(tensor: Tensor, owner: RemoteTensorAccessor) -> None:
    """Frees a tensor's memory. From now on ``owner`` reads and writes its values in another process."""
    _data_descriptor.__set__(tensor, _placeholder_like(tensor))
    tensor.__class__ = RemoteParameter if isinstance(tensor, nn.Parameter) else RemoteTensor
    assert isinstance(tensor, RemoteTensor)
    tensor.home = owner


def make_remote_gradient(parameter: Tensor, owner: RemoteTensorAccessor) -> Tensor:
    gradient = _placeholder_like(parameter)
    convert_to_remote_tensor(gradient, owner)
    return gradient


def _placeholder_like(tensor: Tensor) -> Tensor:
    return torch.zeros((), dtype=tensor.dtype, device="cpu").expand(tensor.shape)
