"""Placeholder tensors whose values are stored in another process. They take no memory in this process.

An operation that reads such a tensor fetches its values first, and one that writes to it sends them back. So a script
can save the model, print a norm or load other weights as usual, only more slowly. The same holds for ``.data``,
``detach()`` and other views. A NumPy array of such a tensor is read-only, since a write to it would not be seen.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree
from torch.utils.weak import WeakIdKeyDictionary

from paceline.core.memory import disk_tensors
from paceline.network.remote_tensor_accessor import LocalCopy, RemoteTensorAccessor

_data_descriptor: Any = torch.Tensor.data
# ``_METADATA_METHODS``: tensor methods that read only metadata, such as the shape. ``_VALUE_ATTRIBUTES``: tensor
# attributes that read the values.
_METADATA_METHODS = {
    *("size", "dim", "ndimension", "numel", "nelement", "element_size", "stride", "storage_offset", "get_device"),
    *("is_floating_point", "is_complex", "is_signed", "is_contiguous", "is_shared", "is_pinned", "is_inference"),
    *("requires_grad_", "register_hook", "register_post_accumulate_grad_hook", "retain_grad", "__hash__", "__len__"),
}
_VALUE_ATTRIBUTES = {"real", "imag", "T", "H", "mT", "mH"}
_copy_by_view = WeakIdKeyDictionary()  # not an attribute, which torch.save would store


class _SynchronizedTensor(Tensor):
    """Fetches current values before each operation, and sends them back if the operation has changed them."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if _needs_values(func):
            return _call_with_values(func, args, kwargs or {})
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **kwargs or {})

    @property
    def data(self) -> Tensor:
        with torch.inference_mode(False), torch.no_grad():
            values: Tensor = _call_with_values(_data_descriptor.__get__, (self,), {})
        return values

    @data.setter
    def data(self, values: Tensor) -> None:
        self._assign(values)

    def _assign(self, values: Tensor) -> None:
        """Makes this an ordinary tensor with the memory of ``values``."""
        self.__class__ = nn.Parameter if isinstance(self, nn.Parameter) else Tensor  # type: ignore[assignment]
        _data_descriptor.__set__(self, values.detach())

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        with torch.no_grad():
            copied: Tensor = self.clone()
        if isinstance(self, nn.Parameter):
            copied = nn.Parameter(copied, self.requires_grad)
        memo[id(self)] = copied
        return copied


class RemoteTensor(_SynchronizedTensor):
    """A placeholder for a tensor that another process stores. ``home`` fetches and writes back its values."""

    is_remote = True

    home: RemoteTensorAccessor

    def _assign(self, values: Tensor) -> None:
        home = self.home
        for copy in home.copies:
            copy.refresh()  # its views keep these values
            if _copy_by_view.get(values) is copy and values.dtype == self.dtype and values.is_set_to(copy.values):
                return  # as in ``weight.data += delta``
        if (values.shape, values.dtype, values.device) != (self.shape, self.dtype, self.device):
            home.release()
            del self.home
            super()._assign(values)
            return
        with torch.inference_mode(False), torch.no_grad():
            home.set_local_copy(disk_tensors.file_backed_zeros(self.shape, self.dtype).copy_(values)).write_back()


class RemoteParameter(RemoteTensor, nn.Parameter): ...


class RemoteTensorView(_SynchronizedTensor):
    """The result of ``.data``, ``detach()`` or slicing on a remote tensor. Writes to it reach the other process."""


def _call_with_values(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    leaves = {id(leaf): leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, _SynchronizedTensor)}
    copies = {key: _current_copy(leaf) for key, leaf in leaves.items()}
    views: dict[int, Tensor] = {key: leaf for key, leaf in leaves.items() if isinstance(leaf, RemoteTensorView)}
    values = {key: _operand(leaf, copies[key]) for key, leaf in leaves.items() if isinstance(leaf, RemoteTensor)}
    if values:
        args, kwargs = pytree.tree_map(lambda leaf: values.get(id(leaf), leaf), (args, kwargs))
    values |= views
    try:
        for view in views.values():
            view.__class__ = Tensor
        versions = {key: value._version for key, value in values.items()}
        result = func(*args, **kwargs)
        for copy in {copies[key] for key, value in values.items() if value._version != versions[key]}:
            copy.write_back()
    finally:
        for view in views.values():
            view.__class__ = RemoteTensorView
    for copy in copies.values():
        if copy.home is not None and copy.home.has_views:
            _follow_views(result, copy)
    return result


def _current_copy(tensor: _SynchronizedTensor) -> LocalCopy:
    if isinstance(tensor, RemoteTensor):
        return tensor.home.local_copy()
    copy: LocalCopy = _copy_by_view[tensor]
    copy.refresh()
    return copy


def _operand(tensor: RemoteTensor, copy: LocalCopy) -> Tensor:
    with torch.inference_mode(False):
        values = copy.values.detach()
    # The loss may depend on the values, e.g. through a weight penalty.
    if torch.is_grad_enabled() and tensor.requires_grad and hasattr(tensor.home, "gradient_owner"):
        values.requires_grad_().register_post_accumulate_grad_hook(partial(_accumulate_gradient, tensor))
    return values


def _follow_views(result: Any, copy: LocalCopy) -> None:
    """Finds the outputs of an operation that share the memory of ``copy``."""
    for output in result if isinstance(result, tuple | list) else (result,):
        tensor = output.base if isinstance(output, np.ndarray) else output
        if type(tensor) is Tensor and torch._C._is_alias_of(tensor, copy.values):  # type: ignore[attr-defined]
            if isinstance(output, np.ndarray):
                output.flags.writeable = False
            else:
                output.__class__ = RemoteTensorView
                _copy_by_view[output] = copy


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
