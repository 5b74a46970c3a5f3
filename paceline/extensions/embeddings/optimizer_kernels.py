"""Applies SGD, Adagrad, SparseAdam or RowAdagrad to embedding rows in place: in C (optimizer_kernels.c), or in numpy if
that file was not compiled.

Each operation rounds once, in the rows' dtype, so a row's result does not depend on the other rows of the step.
"""

from __future__ import annotations

import numpy as np

from paceline.extensions.embeddings import lookup_kernels
from paceline.extensions.embeddings.table_spec import Array

SGD, ADAGRAD, SPARSE_ADAM, ROW_ADAGRAD = range(4)


def apply(formula: int, rows: Array, gradient: Array, numbers: tuple[float, float, float, float]) -> None:
    """Applies one optimizer step to ``rows`` in place.

    ``rows``: float32 or float64 [n, values and optimizer state], with any row stride. ``gradient``: [n, width],
    contiguous. ``numbers``: the learning rate, eps, 1 - beta1 and 1 - beta2.
    """
    count, width = gradient.shape
    if (native := lookup_kernels.native) is not None:
        step = native.paceline_step_float32 if rows.itemsize == 4 else native.paceline_step_float64
        step(formula, rows.ctypes.data, rows.strides[0], gradient.ctypes.data, count, width, *numbers)
        return
    rate, eps, first, second = (rows.dtype.type(number) for number in numbers)
    values, state = rows[:, :width], rows[:, width:]
    with np.errstate(all="ignore"):
        if formula == SGD:
            values -= rate * gradient
        elif formula == SPARSE_ADAM:
            means, squares = state[:, :width], state[:, width : 2 * width]
            means += (gradient - means) * first
            squares += (gradient * gradient - squares) * second
            values -= rate * (means / (np.sqrt(squares) + eps))
        else:
            squares = gradient * gradient
            if formula == ROW_ADAGRAD:  # cumsum adds from left to right, so it rounds like the C code
                squares = np.cumsum(squares, axis=1)[:, -1:] / rows.dtype.type(width)
            sums = state[:, : squares.shape[1]]
            sums += squares
            values -= rate * (gradient / (np.sqrt(sums) + eps))


def add_rows(sums: Array, places: Array, rows: Array, share: float) -> None:
    """Computes ``sums[places] += share * rows``. The indices must be unique, and all arrays contiguous."""
    assert rows.shape == (len(places), sums.shape[1]), "each place has a row"
    assert rows.dtype == sums.dtype, "all gradients of a table have one dtype"
    if (native := lookup_kernels.native) is not None:
        add = native.paceline_add_float32 if sums.itemsize == 4 else native.paceline_add_float64
        add(sums.ctypes.data, places.ctypes.data, rows.ctypes.data, *rows.shape, share)
    else:
        with np.errstate(all="ignore"):
            sums[places] += rows * sums.dtype.type(share)
