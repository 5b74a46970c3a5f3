"""Five small trainings of different kinds: python five_trainings.py cnn [BATCH_SIZE]

``benchmarks.chosen_plan`` trains them in many ways. They never end, and use paceline as any script does.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader, Dataset, TensorDataset

import paceline

STAMP = struct.Struct("dq")  # when a process ended its newest step, and on how many samples it has trained
DIRECTORY = "FIVE_TRAININGS_FOLDER"  # environment variable: where each process writes its stamp; nowhere if not set


class Training(NamedTuple):
    description: str
    model: Callable[[], nn.Module]
    data: Callable[[], Dataset[Any]]
    batch: int
    optimizer: type[optim.Optimizer] = optim.AdamW


class Recordings(Dataset[Any]):
    """Computes the spectrogram of a sound whenever a sample is read, as scripts with much data do."""

    def __init__(self) -> None:
        self._sounds, self._window = torch.randn(2048, 8000), torch.hann_window(256)

    def __len__(self) -> int:
        return len(self._sounds)

    def __getitem__(self, number: int) -> tuple[Tensor, int]:
        waves = torch.stft(self._sounds[number], 256, window=self._window, return_complex=True)
        return waves.abs().log1p().mean(1), number % 10


class Text(nn.Module):
    """A transformer that predicts the next of 256 tokens."""

    def __init__(self, context: int = 64) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(256, 128), nn.Parameter(torch.zeros(context, 128))
        layer = nn.TransformerEncoderLayer(128, 4, 512, dropout=0.0, batch_first=True, norm_first=True)
        self.layers, self.head = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False), nn.Linear(128, 256)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(context))

    def forward(self, ids: Tensor) -> Tensor:
        found: Tensor = self.head(self.layers(self.tokens(ids) + self.places, self.mask, is_causal=True))
        return found.transpose(1, 2)


def mlp(*sizes: int) -> nn.Sequential:
    layers = [layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def cnn() -> nn.Sequential:
    first, second = nn.Conv2d(1, 16, 3, padding=1), nn.Conv2d(16, 32, 3, padding=1)
    pooled = (first, nn.ReLU(), nn.MaxPool2d(2), second, nn.ReLU(), nn.MaxPool2d(2))
    return nn.Sequential(*pooled, nn.Flatten(), mlp(32 * 7 * 7, 64, 10))


def recommender() -> nn.Sequential:
    return nn.Sequential(nn.EmbeddingBag(1_000_000, 16, sparse=True), mlp(16, 64, 2))


def images() -> TensorDataset:
    return labelled(torch.randn(16384, 1, 28, 28))


def labelled(inputs: Tensor, classes: int = 10) -> TensorDataset:
    return TensorDataset(inputs, torch.randint(classes, (len(inputs),)))


def texts() -> TensorDataset:
    ids = torch.randint(256, (4096, 65))
    return TensorDataset(ids[:, :-1], ids[:, 1:])


TRAININGS = {
    "mlp": Training("MLP 784-512-512-10", lambda: nn.Sequential(nn.Flatten(), mlp(784, 512, 512, 10)), images, 64),
    "cnn": Training("CNN of two convolutions on 28x28", cnn, images, 64),
    "transformer": Training("transformer of two layers, 64 tokens", Text, texts, 16),
    "recommender": Training(
        "sparse embeddings of 1M items", recommender, lambda: labelled(torch.randint(1_000_000, (65536, 20)), 2), 256,
        optim.SGD,
    ),
    "sounds": Training("small MLP; the loader computes spectrograms", lambda: mlp(129, 64, 10), Recordings, 32),
}  # fmt: skip


def main(name: str, batch_size: int | None = None) -> None:
    torch.manual_seed(0)
    training, run = TRAININGS[name], paceline.init()
    model = training.model()
    # With this learning rate no loss comes near 0: CPUs take longer for tiny gradients.
    optimizer = training.optimizer(model.parameters(), lr=1e-6)  # type: ignore[call-arg]
    loader = DataLoader(training.data(), batch_size or training.batch, shuffle=True)
    model, optimizer, loader = run.wrap(model, optimizer, loader)
    directory, samples, stamp = os.environ.get(DIRECTORY), 0, mmap.mmap(-1, STAMP.size)
    if directory:
        path = Path(directory, str(os.getpid()))
        path.write_bytes(bytes(STAMP.size))
        with path.open("r+b") as file:
            stamp = mmap.mmap(file.fileno(), STAMP.size)
    while True:
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            samples += len(x)
            STAMP.pack_into(stamp, 0, time.monotonic(), samples)


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
