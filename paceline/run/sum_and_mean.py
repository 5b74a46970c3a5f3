"""``run.sum`` and ``run.mean``: add numbers and small tensors over all workers, with bitwise identical results."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from paceline.core.memory.reduce_buffer import ReduceValues
from paceline.errors import UsageError

type FlatArray = npt.NDArray[np.int64] | npt.NDArray[np.float64]
# An all-reduce function: takes this worker's numbers and a description of the call, and returns the sums.
type AllReduceFn = Callable[[ReduceValues, str], ReduceValues]


@dataclass(frozen=True)
class _FlattenedValue:
    """One argument of ``run.sum`` or ``run.mean``, flattened to a 1-D array. ``type_description``: its type and shape
    as text. ``unflatten``: converts a flat array back to that type and shape."""

    array: FlatArray
    type_description: str
    unflatten: Callable[[FlatArray], Any]


def all_reduce_sum(arguments: Sequence[Any], all_reduce: AllReduceFn) -> Any:
    values = _flatten_arguments("run.sum", arguments)
    return _unflatten_results(
        values, all_reduce(_pack_ints_and_floats(values), _describe_call_with_types("run.sum", values))
    )


def all_reduce_mean(arguments: Sequence[Any], weight: Any, all_reduce: AllReduceFn) -> Any:
    values = [
        replace(value, array=value.array.astype(np.float64)) for value in _flatten_arguments("run.mean", arguments)
    ]
    weight = _validate_mean_weight(weight)
    local_values = _pack_ints_and_floats(values)
    # Avoids 0 * NaN: a value with weight 0 may be NaN, such as the mean loss over zero batches.
    weighted = local_values.floats * weight if weight else np.zeros_like(local_values.floats)
    sent = ReduceValues(local_values.integers, np.append(weighted, weight))
    total = all_reduce(sent, _describe_call_with_types("run.mean", values))
    if total is sent:  # the script runs alone: return its values without rounding
        return _unflatten_results(values, local_values)
    with np.errstate(invalid="ignore"):
        return _unflatten_results(values, ReduceValues(total.integers, total.floats[:-1] / total.floats[-1]))


def _validate_mean_weight(weight: Any) -> float:
    try:
        as_float = float(weight)
    except (TypeError, ValueError, RuntimeError):
        as_float = math.nan
    if not 0 <= as_float < math.inf:
        fix = "run.mean(loss, weight=len(batch))"
        raise UsageError(f"run.mean got weight={weight!r}; it must be 0 or more", fix=fix)
    return as_float


def _flatten_arguments(call_name: str, arguments: Sequence[Any]) -> list[_FlattenedValue]:
    if not arguments:
        raise UsageError(f"{call_name} needs a number or a tensor", fix=f"{call_name}(correct, seen)")
    return [_flatten_argument(call_name, argument) for argument in arguments]


def _flatten_argument(call_name: str, argument: Any) -> _FlattenedValue:
    restore: Callable[[FlatArray], Any]
    match argument:
        case torch.Tensor() if argument.layout == torch.strided and not (
            argument.is_complex() or argument.is_quantized
        ):
            wide = torch.float64 if argument.is_floating_point() else torch.int64
            array = argument.detach().cpu().to(wide, copy=True).numpy()
            restore = partial(_to_tensor_like, argument)
            type_name = str(argument.dtype).removeprefix("torch.")
        case np.generic() | np.ndarray() if argument.dtype.kind in "biuf":
            array = np.asarray(argument)
            restore = partial(_to_array_like, argument)
            type_name = str(argument.dtype)
        case int() | float() if isinstance(argument, float) or -(2**63) <= argument < 2**63:
            array = np.array(argument)
            restore = np.ndarray.item
            type_name = "float" if isinstance(argument, float) else "int"
        case _:
            type_name = f"{argument.dtype} tensor" if isinstance(argument, torch.Tensor) else type(argument).__name__
            raise UsageError(
                f"{call_name} got a {type_name}; it takes numbers, and tensors and arrays of real numbers",
                fix=f"{call_name}(*values), or {call_name}(torch.tensor(values))"
                if isinstance(argument, list | tuple)
                else "",
            )
    flat: FlatArray = (
        array.reshape(-1).astype(np.float64) if array.dtype.kind == "f" else array.reshape(-1).astype(np.int64)
    )
    return _FlattenedValue(flat, f"{type_name}{list(array.shape) if array.shape else ''}", restore)


def _to_tensor_like(like: torch.Tensor, flat: FlatArray) -> torch.Tensor:
    values = torch.from_numpy(flat.copy()).view(like.shape)
    if values.is_floating_point():
        values = values.to(like.dtype if like.is_floating_point() else torch.get_default_dtype())
    return values.to(like.device)


def _to_array_like(like: Any, flat: FlatArray) -> Any:
    return flat.reshape(like.shape).astype(like.dtype if like.dtype.kind == "f" else flat.dtype)[()]


def _describe_call_with_types(call_name: str, values: Sequence[_FlattenedValue]) -> str:
    return f"{call_name}({', '.join(value.type_description for value in values)})"


def _pack_ints_and_floats(values: Sequence[_FlattenedValue]) -> ReduceValues:
    integers = [value.array for value in values if value.array.dtype == np.int64]
    floats = [value.array for value in values if value.array.dtype == np.float64]
    return ReduceValues(np.concatenate([np.zeros(0, np.int64), *integers]), np.concatenate([np.zeros(0), *floats]))


def _unflatten_results(values: Sequence[_FlattenedValue], total: ReduceValues) -> Any:
    remaining: dict[Any, FlatArray] = {np.dtype(np.int64): total.integers, np.dtype(np.float64): total.floats}
    restored = []
    for value in values:
        kind = value.array.dtype
        size = len(value.array)
        restored.append(value.unflatten(remaining[kind][:size]))
        remaining[kind] = remaining[kind][size:]
    return restored[0] if len(restored) == 1 else tuple(restored)
