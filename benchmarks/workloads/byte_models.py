"""Small models that predict the next byte of the standard library's source, with their data."""

from __future__ import annotations

import sysconfig
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

_CONTEXT = 16
_VOCABULARY = 128
_NUM_HELD_OUT = 1024


class ByteModel(nn.Module):
    """Maps windows of bytes to the mean loss of predicting each byte from those before it."""

    def __init__(self, block: Callable[[int], nn.Module], width: int, depth: int) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.1 * torch.randn(_VOCABULARY, width))
        self.positions = nn.Parameter(0.1 * torch.randn(_CONTEXT, width))
        self.blocks = nn.Sequential(*(block(width) for _ in range(depth)))
        self.head = nn.Linear(width, _VOCABULARY, bias=False)

    def forward(self, windows: Tensor) -> Tensor:
        hidden = self.blocks(F.embedding(windows[:, :-1], self.tokens) + self.positions)
        return F.cross_entropy(self.head(_normalize(hidden)).flatten(0, 1), windows[:, 1:].flatten())


class AttentionBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        linear = partial(nn.Linear, bias=False)
        self.qkv = linear(width, 3 * width)
        self.out = linear(width, width)
        self.mlp = nn.Sequential(linear(width, 4 * width), nn.ReLU(), linear(4 * width, width))

    def forward(self, hidden: Tensor) -> Tensor:
        query, key, value = self.qkv(_normalize(hidden)).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.out(attended.transpose(1, 2).flatten(2))
        return torch.add(hidden, self.mlp(_normalize(hidden)))


class ConvolutionBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.convolution = nn.Conv1d(width, width, 3, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        causal = F.pad(_normalize(hidden).transpose(1, 2), (2, 0))
        return hidden + F.relu(self.convolution(causal)).transpose(1, 2)


class ByteMlp(nn.Module):
    """Predicts only a window's last byte, so it needs little time for its size."""

    def __init__(self, width: int, depth: int) -> None:
        super().__init__()
        self.tokens = nn.Parameter(torch.randn(_VOCABULARY, width // _CONTEXT))
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(depth))
        self.head = nn.Linear(width, _VOCABULARY)

    def forward(self, windows: Tensor) -> Tensor:
        hidden = F.embedding(windows[:, :-1], self.tokens).flatten(1)
        for layer in self.layers:
            hidden = hidden + F.relu(layer(_normalize(hidden)))
        return F.cross_entropy(self.head(_normalize(hidden)), windows[:, -1])


def _normalize(hidden: Tensor) -> Tensor:
    return F.layer_norm(hidden, hidden.shape[-1:])


def draw_windows(num_samples: int) -> tuple[Tensor, Tensor]:
    """Returns random windows to train on, and fixed held-out ones from the last twentieth of the text."""
    paths = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    text = torch.frombuffer(bytearray().join(path.read_bytes() for path in paths), dtype=torch.uint8)
    windows = text.unfold(0, _CONTEXT + 1, 1)
    held_out_start = len(windows) * 95 // 100
    training = windows[torch.randint(held_out_start - _CONTEXT, (num_samples,))]
    held_out = windows[torch.linspace(held_out_start, len(windows) - 1, _NUM_HELD_OUT).long()]
    return training.long() % _VOCABULARY, held_out.long() % _VOCABULARY
