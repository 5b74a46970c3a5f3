"""The jobs of ``benchmarks.time_to_loss``: a model that maps a batch to its loss, an optimizer, and data."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

import torch
from torch import Tensor, nn, optim

from benchmarks.workloads.byte_models import AttentionBlock, ByteMlp, ByteModel, ConvolutionBlock, draw_windows
from benchmarks.workloads.pretrained_models import DISTILGPT2, MINILM, draw_lines, draw_passages, make_lora, make_minilm


class Recipe(NamedTuple):
    model: Callable[[], nn.Module]
    optimizer: Callable[..., optim.Optimizer]
    draw_samples: Callable[[int], tuple[Tensor, Tensor]]  # so many to train on, and the held-out ones
    batch_size: int
    first_lr: float  # where the search of the machine alone starts
    pretrained_name: str = ""


RECIPES = {
    "minilm": Recipe(make_minilm, optim.AdamW, partial(draw_lines, MINILM), 8, 2e-4, MINILM),
    "minilm-passages": Recipe(make_minilm, optim.AdamW, partial(draw_passages, MINILM), 16, 4e-4, MINILM),
    "lora": Recipe(make_lora, optim.AdamW, partial(draw_lines, DISTILGPT2), 8, 4e-3, DISTILGPT2),
    "transformer": Recipe(
        partial(ByteModel, AttentionBlock, 64, 2),
        partial(optim.AdamW, betas=(0.9, 0.95), fused=True),
        draw_windows,
        6,
        0.004,
    ),
    "cnn": Recipe(partial(ByteModel, ConvolutionBlock, 96, 3), partial(optim.SGD, momentum=0.9), draw_windows, 6, 0.1),
    "mlp-1mb": Recipe(partial(ByteMlp, 256, 3), partial(optim.AdamW, fused=True), draw_windows, 16, 1e-3),
    "mlp-6mb": Recipe(partial(ByteMlp, 512, 5), partial(optim.AdamW, fused=True), draw_windows, 16, 1e-3),
    "mlp-19mb": Recipe(partial(ByteMlp, 768, 8), partial(optim.AdamW, fused=True), draw_windows, 16, 1e-3),
}


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


@cache
def count_parameters(model: str) -> int:
    """Also downloads a pretrained model and its tokenizer, so that no timed run has to."""
    with torch.random.fork_rng():
        RECIPES[model].draw_samples(1)
        return sum(map(Tensor.numel, trained_parameters(RECIPES[model].model())))
