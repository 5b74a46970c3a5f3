"""Three ways to compute ``left @ right + bias`` with torch's own CPU kernels. Inputs and results are float32.

They call the ``out`` variants of ``mm`` and ``addmm``, which ``product_override.py`` does not replace.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

type Kernel = Callable[[Tensor, Tensor, Tensor | None], Tensor]


def standard_product(left: Tensor, right: Tensor, bias: Tensor | None) -> Tensor:
    """Uses the BLAS library that torch was built with: on x86, Intel's MKL."""
    if bias is None:
        return torch.mm(left, right, out=left.new_empty(0))
    return torch.addmm(bias, left, right, out=left.new_empty(0))


def onednn_product(left: Tensor, right: Tensor, bias: Tensor | None) -> Tensor:
    """Uses oneDNN's kernel for linear layers. That kernel ignores the strides of the bias, and is 300× slower for a
    weight with gaps in its memory."""
    weight = right.t()
    if not (weight.is_contiguous() or right.is_contiguous()):
        weight = weight.contiguous()
    result: Tensor = torch.ops.mkldnn._linear_pointwise.default(
        left, weight, None if bias is None else bias.contiguous(), "none", [], ""
    )
    return result


def bf16_product(left: Tensor, right: Tensor, bias: Tensor | None) -> Tensor:
    """Rounds the factors and their product to bfloat16, as autocast does. The sums are in float32."""
    result = standard_product(left.bfloat16(), right.bfloat16(), None).float()
    return result if bias is None else result.add_(bias)
