"""Tells whether the script has saved its model since its last step, so that the run need not keep the weights.

The tensors that the script passes to ``torch.save`` or safetensors are compared by their shapes, which also holds for
copies in another dtype or on another device. A model that is saved in any other way counts as unsaved.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

from torch import Tensor, nn

from paceline.core.params.flat_layout import is_active_rows_weight, is_remote
from paceline.core.patches import patch_list

_MAX_DEPTH = 4  # of nested containers
_MAX_ITEMS = 100  # of a list, which may be a script's whole data
_ROWS = (-1,)  # stands for the shape of a ``paceline.Embedding``, whose number of rows changes
_saved_shapes = list[tuple[int, ...]]()


def watch_saves() -> None:
    patch_list.WATCHED_SAVES.wrap("save", _save)
    patch_list.WATCHED_SAVES.wrap("serialize_file", _serialize_file)


def forget_saves() -> None:
    _saved_shapes.clear()


def record_saved(value: object) -> None:
    _saved_shapes.extend(_iter_shapes(value, _MAX_DEPTH))


def record_saved_rows() -> None:
    _saved_shapes.append(_ROWS)


def are_saved(parameters: Iterable[Any]) -> bool:
    """True if the script has saved a tensor like each trainable parameter since the last ``forget_saves``."""
    trained = {id(each): each for each in parameters if each.requires_grad}.values()
    shared = (each for each in trained if not (is_remote(each) and each.home.is_private))
    needed = Counter(_ROWS if is_active_rows_weight(each) else tuple(each.shape) for each in shared)
    return bool(_saved_shapes) and needed <= Counter(_saved_shapes)


def _save(save: Callable[..., None], obj: object, *args: Any, **kwargs: Any) -> None:
    save(obj, *args, **kwargs)
    record_saved(obj)


def _serialize_file(serialize: Callable[..., None], tensor_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
    serialize(tensor_dict, *args, **kwargs)
    # Older releases of safetensors describe a tensor by a dict.
    _saved_shapes.extend(
        tuple(each["shape"] if isinstance(each, dict) else each.shape) for each in tensor_dict.values()
    )


def _iter_shapes(value: object, depth: int) -> Iterator[tuple[int, ...]]:
    if isinstance(value, Tensor):
        if not (value.is_nested or nn.parameter.is_lazy(value)):
            yield tuple(value.shape)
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
        yield from _iter_shapes(item, depth - 1)
