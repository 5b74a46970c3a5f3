"""Tells whether the script has saved its model since its last step, so that the run need not keep the weights.

A parameter counts as saved if the script passes a tensor with its values to ``torch.save`` or safetensors. That may be
a copy in another dtype or on another device. A model that is saved in any other way counts as unsaved.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from paceline.core.checkpoint.safetensors import DTYPES
from paceline.core.memory.spill_files import read_only_tensor
from paceline.core.params.flat_layout import is_remote
from paceline.core.patches import patch_list
from paceline.core.variables.checksums import has_freed_storage, is_plain_dense

_MAX_DEPTH = 4  # of nested containers
_MAX_ITEMS = 100  # of a list, which may be a script's whole data
_NUM_FIRST_VALUES = 8  # these tell most tensors of one shape apart
_DTYPE_BY_CODE = {code: getattr(torch, name, None) for name, (code, _) in DTYPES.items()}
_COMPARED_DTYPES = (torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.complex64)
_saved_ids = set[int]()  # of parameters
_list_parameters: Callable[[], Iterable[Any]] = list


def watch_saves(list_parameters: Callable[[], Iterable[Any]]) -> None:
    global _list_parameters
    _list_parameters = list_parameters
    patch_list.WATCHED_SAVES.wrap("save", _save)
    patch_list.WATCHED_SAVES.wrap("serialize_file", _serialize_file)


def forget_saves() -> None:
    _saved_ids.clear()


def record_saved(parameters: Iterable[Tensor]) -> None:
    _saved_ids.update(map(id, parameters))


def is_model_saved() -> bool:
    """True if the script has saved each trainable parameter since the last ``forget_saves``."""
    return bool(_saved_ids) and not _list_unsaved()


def _list_unsaved() -> list[Any]:
    trained = (each for each in _list_parameters() if each.requires_grad and not nn.parameter.is_lazy(each))
    unsaved = (each for each in trained if id(each) not in _saved_ids)
    return [each for each in unsaved if not (is_remote(each) and each.home.is_private)]


def _save(save: Callable[..., None], obj: object, *args: Any, **kwargs: Any) -> None:
    save(obj, *args, **kwargs)
    _record_copies(_iter_tensors(obj, _MAX_DEPTH))


def _serialize_file(serialize: Callable[..., None], tensor_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
    serialize(tensor_dict, *args, **kwargs)
    # Each value is a ``TensorSpec``, whose memory the caller keeps alive.
    _record_copies(
        read_only_tensor((ctypes.c_ubyte * spec.data_len).from_address(spec.data_ptr), dtype, spec.shape)
        for spec in tensor_dict.values()
        if (dtype := _DTYPE_BY_CODE.get(getattr(spec, "dtype", "")))
    )


def _record_copies(tensors: Iterable[Tensor]) -> None:
    """Records the parameters whose values are among the tensors."""
    unsaved = _list_unsaved()
    shapes = {each.shape for each in unsaved}
    saved = [each for each in tensors if each.shape in shapes]
    # The values of a pipeline's other stages would have to be fetched again, so the local stage decides.
    record_saved(filter(is_remote, unsaved) if saved else ())
    copies_by_key = dict[object, list[Tensor]]()
    for tensor in filter(_has_values, saved):
        copies_by_key.setdefault(_lookup_key(tensor, tensor.dtype), []).append(tensor)
    for dtype in {copies[0].dtype for copies in copies_by_key.values()}:
        for parameter in filter(_has_values, unsaved):
            if any(map(partial(_is_copy, parameter), copies_by_key.get(_lookup_key(parameter, dtype), ()))):
                record_saved([parameter])


def _has_values(tensor: Tensor) -> bool:
    return tensor.dtype in _COMPARED_DTYPES and is_plain_dense(tensor) and not has_freed_storage(tensor)


def _lookup_key(tensor: Tensor, dtype: torch.dtype) -> object:
    row = tensor.detach()[(0,) * (tensor.dim() - 1)] if tensor.numel() else tensor.detach()
    first = row.reshape(-1)[:_NUM_FIRST_VALUES]
    return tensor.shape, dtype, first.is_complex() == dtype.is_complex and str(first.cpu().to(dtype).tolist())


def _is_copy(parameter: Tensor, saved: Tensor) -> bool:
    """Reads no values if ``saved`` is a view of the parameter, as in a ``state_dict``."""
    is_view = (parameter.data_ptr(), parameter.stride()) == (saved.data_ptr(), saved.stride())
    return is_view or torch.equal(parameter.detach().cpu().to(saved.dtype), saved.detach().cpu())


def _iter_tensors(value: object, depth: int) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        if not (value.is_nested or nn.parameter.is_lazy(value)):
            yield value
        return
    if not depth:
        return
    items: Iterable[object] = ()
    if isinstance(value, nn.Module):
        items = value.parameters()
    elif isinstance(value, dict):
        items = [*value.values()]
    elif isinstance(value, list | tuple):
        items = islice(value, _MAX_ITEMS)
    for item in items:
        yield from _iter_tensors(item, depth - 1)
