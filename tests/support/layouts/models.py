"""Models and training loops for tests of ``--layout``, and their comparison with one process."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from paceline.extensions.layouts.pipelined_model import install_model_pipeline

WORDS, LENGTH, WIDTH = 20, 6, 8


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    """Each process takes as many as this one, and those of busy cores wait for each other."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


class Block(nn.Module):
    """Attention and a small network, both beside the input; the mask comes with each call."""

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(WIDTH), nn.MultiheadAttention(WIDTH, 2, batch_first=True)
        self.inner = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))

    def forward(self, x: Tensor, mask: Tensor, padding: Tensor | None = None) -> Tensor:
        y = self.norm(x)
        x = x + self.attention(y, y, y, attn_mask=mask, key_padding_mask=padding, need_weights=False)[0]
        return x + self.inner(x)


class Text(nn.Module):
    """A language model with tied weights, which returns a dict."""

    def __init__(self, blocks: int = 4) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(blocks))
        self.scores = nn.Linear(WIDTH, WORDS, bias=False)
        self.scores.weight = self.words.weight

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        mask = torch.triu(torch.ones(x.shape[1], x.shape[1], dtype=torch.bool, device=x.device), 1)
        padding = x == 0
        padding[:, 0] = False
        y = self.words(x)
        for block in self.blocks:
            y = block(y, mask, padding=padding)
        return {"scores": self.scores(y), "size": y.square().mean()}


def text_loss(output: dict[str, Tensor], x: Tensor) -> Tensor:
    """Ignores unequally many labels in each sample."""
    labels = x.masked_fill(
        torch.arange(LENGTH, device=x.device) < torch.arange(len(x), device=x.device)[:, None] % LENGTH, -100
    )
    return F.cross_entropy(output["scores"].flatten(0, 1), labels.flatten()) + output["size"]


def texts(*sizes: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(1)
    return [torch.randint(WORDS, (size, LENGTH), generator=generator) for size in sizes]


@contextmanager
def pipelined(model: nn.Module, stages: int, parts: int = 3) -> Iterator[list[str]]:
    """Splits the model into stages within the block. Yields the notices to the user."""
    notices: list[str] = []
    pipeline = install_model_pipeline(model, stages, parts, notices.append)
    try:
        yield notices
    finally:
        pipeline.close()


Loop = Callable[[nn.Module], Any]


def compare_with_one_process(model: nn.Module, loop: Loop, stages: int = 2) -> tuple[float, list[str]]:
    """Returns by how much the parameters and buffers after the loop differ from those of one process."""
    model = model.double()
    plain = copy.deepcopy(model)
    expected = loop(plain)
    with pipelined(model, stages) as notices:
        assert loop(model) == pytest.approx(expected, abs=1e-10)
    pairs = zip(plain.state_dict().values(), model.state_dict().values(), strict=True)
    return max((tensor - other).abs().max().item() for tensor, other in pairs), notices


def steps(batches: Sequence[Tensor], loss_of: Callable[[Any, Tensor], Tensor]) -> Loop:
    def loop(model: nn.Module) -> list[float]:
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        losses = []
        for x in batches:
            optimizer.zero_grad()
            loss = loss_of(model(x), x)
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        return losses

    return loop


def accumulate(model: Any) -> list[float]:
    """Accumulates gradients over batches, clips, replaces and zeroes them, with two passes before one backward, an
    evaluation between steps, and layers that are frozen, thawed and overwritten."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    seen = []
    for number, x in enumerate(texts(*[4] * 8)):
        last = model.blocks[-1].inner
        last.requires_grad_(number not in (2, 3))
        (text_loss(model(x), x) + model(x.flip(0))["size"]).backward()
        if number == 5:
            for parameter in model.parameters():
                parameter.grad = parameter.grad * 0.5
            text_loss(model(x), x).backward()
        if number % 2:
            seen.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5).item())
            optimizer.step()
            optimizer.zero_grad(set_to_none=number % 4 == 1)
            last[0].weight.data = last[0].weight.data * 0.9
            with torch.no_grad():
                seen.append(text_loss(model(x), x).item())
    return seen


def square_loss(output: Tensor, x: Tensor) -> Tensor:
    return output.square().mean()
