"""``run.sum`` and ``run.mean``: add numbers and small tensors over all workers, with bitwise equal results on all."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from paceline.core.memory.reduce_buffer import Numbers
from paceline.errors import UsageError

Flat: TypeAlias = "npt.NDArray[np.int64] | npt.NDArray[np.float64]"
# An all-reduce function: takes this worker's numbers and a description of the call, and returns the sums.
AddUp: TypeAlias = Callable[[Numbers, str], Numbers]


@dataclass(frozen=True)
class _Value:
    """One argument of ``run.sum`` or ``run.mean``, flattened to a 1-D array. ``kind``: its type and shape as text.
    ``restore``: converts a flat array back to that type and shape."""

    flat: Flat
    kind: str
    restore: Callable[[Flat], Any]


def sum_of(given: Sequence[Any], add_up: AddUp) -> Any:
    values = _values("run.sum", given)
    return _restored(values, add_up(_joined(values), _call("run.sum", values)))


def mean_of(given: Sequence[Any], weight: Any, add_up: AddUp) -> Any:
    values = [replace(value, flat=value.flat.astype(np.float64)) for value in _values("run.mean", given)]
    weight, own = _checked(weight), _joined(values)
    # Avoids 0 * NaN: a value with weight 0 may be NaN, such as the mean loss of no batches.
    weighted = own.others * weight if weight else np.zeros_like(own.others)
    sent = Numbers(own.integers, np.append(weighted, weight))
    total = add_up(sent, _call("run.mean", values))
    if total is sent:  # the script runs alone: return its values without rounding
        return _restored(values, own)
    with np.errstate(invalid="ignore"):
        return _restored(values, Numbers(total.integers, total.others[:-1] / total.others[-1]))


def _checked(weight: Any) -> float:
    try:
        number = float(weight)
    except (TypeError, ValueError, RuntimeError):
        number = math.nan
    if not 0 <= number < math.inf:
        fix = "run.mean(loss, weight=len(batch))"
        raise UsageError(f"run.mean got weight={weight!r}; it must be 0 or more", fix=fix)
    return number


def _values(call: str, given: Sequence[Any]) -> list[_Value]:
    if not given:
        raise UsageError(f"{call} needs a number or a tensor", fix=f"{call}(correct, seen)")
    return [_value(call, one) for one in given]


def _value(call: str, given: Any) -> _Value:
    restore: Callable[[Flat], Any]
    match given:
        case torch.Tensor() if given.layout == torch.strided and not (given.is_complex() or given.is_quantized):
            wide = torch.float64 if given.is_floating_point() else torch.int64
            array, restore = given.detach().cpu().to(wide).numpy(), partial(_as_tensor, given)
            kind = str(given.dtype).removeprefix("torch.")
        case np.generic() | np.ndarray() if given.dtype.kind in "biuf":
            array, restore = np.asarray(given), partial(_as_array, given)
            kind = str(given.dtype)
        case int() | float() if isinstance(given, float) or -(2**63) <= given < 2**63:
            array, restore = np.array(given), lambda flat: flat[0].item()
            kind = "float" if isinstance(given, float) else "int"
        case _:
            kind = f"{given.dtype} tensor" if isinstance(given, torch.Tensor) else type(given).__name__
            raise UsageError(
                f"{call} got a {kind}; it takes numbers, and tensors and arrays of real numbers",
                fix=f"{call}(*values), or {call}(torch.tensor(values))" if isinstance(given, list | tuple) else "",
            )
    flat: Flat = array.reshape(-1).astype(np.float64) if array.dtype.kind == "f" else array.reshape(-1).astype(np.int64)
    return _Value(flat, f"{kind}{list(array.shape) if array.shape else ''}", restore)


def _as_tensor(like: torch.Tensor, flat: Flat) -> torch.Tensor:
    values = torch.from_numpy(flat.copy()).view(like.shape)
    if values.is_floating_point():
        values = values.to(like.dtype if like.is_floating_point() else torch.get_default_dtype())
    return values.to(like.device)


def _as_array(like: Any, flat: Flat) -> Any:
    return flat.reshape(like.shape).astype(like.dtype if like.dtype.kind == "f" else flat.dtype)[()]


def _call(call: str, values: Sequence[_Value]) -> str:
    return f"{call}({', '.join(value.kind for value in values)})"


def _joined(values: Sequence[_Value]) -> Numbers:
    integers = [value.flat for value in values if value.flat.dtype == np.int64]
    others = [value.flat for value in values if value.flat.dtype == np.float64]
    return Numbers(np.concatenate([np.zeros(0, np.int64), *integers]), np.concatenate([np.zeros(0), *others]))


def _restored(values: Sequence[_Value], total: Numbers) -> Any:
    left: dict[Any, Flat] = {np.dtype(np.int64): total.integers, np.dtype(np.float64): total.others}
    restored = []
    for value in values:
        kind, size = value.flat.dtype, len(value.flat)
        restored.append(value.restore(left[kind][:size]))
        left[kind] = left[kind][size:]
    return restored[0] if len(restored) == 1 else tuple(restored)
