"""Replaces torch's CPU kernels of ``mm`` and ``addmm``, which compute the linear layers of any model.

Only a model's large float32 products get other kernels. Optimizers and the script's own arithmetic keep the standard
kernel, so they compute the same bits on all machines.
"""

from __future__ import annotations

import time
import warnings

import torch
from torch import Tensor, nn

from paceline.core.kernels.matrix_kernels import Kernel, bf16_product, standard_product
from paceline.core.patches import patch_list

# Numbers of multiplications. oneDNN compiles code for each new shape, which takes half a millisecond. So a small
# product pays only if its shape recurs, and the shapes of padded texts, which vary, are rarely multiples of 16.
_MIN_WORK_OF_ROUND_SHAPE = 2**22
_MIN_WORK = 2**26
_MIN_SIZE = 4  # the standard kernel is faster for vectors


class ProductOverride:
    """Adds about 3 µs to each product. It is never removed, since another thread may be about to call it."""

    def __init__(self) -> None:
        self.float32_kernel: Kernel = standard_product
        self.uses_bf16 = False  # only in training: an evaluation stays in float32
        self.training_s = 0.0  # the time of the products that can use bfloat16
        self._library: torch.library.Library | None = None

    def install(self) -> None:
        if self._library is None:
            self._library = torch.library.Library("aten", "IMPL")
            with warnings.catch_warnings(action="ignore"):  # torch warns of a replaced kernel
                for name, function in (("mm", self._mm), ("addmm", self._addmm)):
                    # A compiled function runs a part of its code eagerly, and would try to compile this kernel.
                    function = torch.compiler.disable(function)
                    patch_list.MATRIX_PRODUCTS.register("impl", self._library, name, function, "CPU")

    def _mm(self, left: Tensor, right: Tensor) -> Tensor:
        if is_large_float32_product(left, right):
            return self._compute_large_product(left, right, None)
        return torch.mm(left, right, out=left.new_empty(0))

    def _addmm(self, bias: Tensor, left: Tensor, right: Tensor, *, beta: float = 1, alpha: float = 1) -> Tensor:
        if is_large_float32_product(left, right) and beta == alpha == 1 and _is_plain_bias(bias, right):
            return self._compute_large_product(left, right, bias)
        return torch.addmm(bias, left, right, beta=beta, alpha=alpha, out=left.new_empty(0))

    def _compute_large_product(self, left: Tensor, right: Tensor, bias: Tensor | None) -> Tensor:
        is_in_backward = torch._C._current_graph_task_id() != -1
        is_of_model = is_in_backward or _is_of_model(left) or _is_of_model(right)
        if not (is_of_model and torch._C._get_mkldnn_enabled()):
            return standard_product(left, right, bias)
        if not (is_in_backward or torch.is_grad_enabled()):
            return self.float32_kernel(left, right, bias)
        start_s = time.perf_counter()
        result = (bf16_product if self.uses_bf16 else self.float32_kernel)(left, right, bias)
        self.training_s += time.perf_counter() - start_s
        return result


current = ProductOverride()


def is_large_float32_product(left: Tensor, right: Tensor) -> bool:
    if not (left.dtype is right.dtype is torch.float32 and left.ndim == right.ndim == 2):
        return False
    rows, inner = left.shape
    right_rows, columns = right.shape
    work = rows * inner * columns
    if work < _MIN_WORK_OF_ROUND_SHAPE or inner != right_rows:
        return False
    is_round = not (rows | inner | columns) % 16
    return is_round or (work >= _MIN_WORK and min(rows, inner, columns) >= _MIN_SIZE)


def _is_plain_bias(bias: Tensor, right: Tensor) -> bool:
    return bias.dtype is torch.float32 and bias.shape == right.shape[1:]


def _is_of_model(tensor: Tensor) -> bool:
    """True for a parameter, for a view of one, and for an activation in training."""
    return tensor.requires_grad or isinstance(tensor if tensor._base is None else tensor._base, nn.Parameter)
