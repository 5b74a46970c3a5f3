"""Cuts the tensors that a model passes to its layers into micro-batches."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor


def find_batched_inputs(
    inputs: Sequence[Tensor], traced: Sequence[bool] | None, *, is_as_traced: bool
) -> Sequence[bool] | None:
    """Returns ``is_input_batched`` for this batch. ``traced``: that of the first batch, which may have lacked a mask or
    shared its positions among the samples. The batch stays whole unless the shapes then leave no doubt."""
    if traced is None:
        return None
    x, *others = inputs
    has_rows = [tensor.shape[:1] == x.shape[:1] for tensor in others]
    if is_as_traced and all(was_split or not has for was_split, has in zip(traced, has_rows, strict=False)):
        return traced
    is_unique = len(x) not in x.shape[1:]
    is_clear = (
        is_unique and tensor.ndim > 1 if has else tensor.shape[:1] in ((), (1,))
        for tensor, has in zip(others, has_rows, strict=True)
    )
    return has_rows if all(is_clear) else None


def split_into_micro_batches(
    inputs: Sequence[Tensor], is_input_batched: Sequence[bool] | None, num_micro_batches: int
) -> list[tuple[Tensor, ...]]:
    """Splits the layers' input tensors ``inputs`` into at most ``num_micro_batches`` micro-batches.
    ``is_input_batched`` tells for each tensor after the first whether its first dimension is the batch; other tensors
    go whole to every micro-batch. If ``is_input_batched`` is None, the batch is not split."""
    rows = 1 if is_input_batched is None else len(inputs[0])
    num_micro_batches = max(min(num_micro_batches, rows), 1)
    # For each tensor, whether to split it. The list has extra entries if the model has skipped layers.
    flags = [True, *(is_input_batched or [False] * len(inputs[1:]))]
    slices = [
        tensor.tensor_split(num_micro_batches)
        if num_micro_batches > 1 and flag and len(tensor) == rows
        else [tensor] * num_micro_batches
        for tensor, flag in zip(inputs, flags, strict=False)
    ]
    return list(zip(*slices, strict=True))
