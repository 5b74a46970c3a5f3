"""The models and data of ``benchmarks.final_model``. Each trains in seconds, and is scored by a held-out accuracy."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import cast

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn

from benchmarks.workloads.byte_models import draw_windows

_NUM_TRAINING_DIGITS = 1280
_NUM_NOISE_VALUES = 8
_NUM_TRIGRAM_ROWS = 4093


class Task(nn.Module):
    """A model with its data. A sample is a row that ends with its label. Only the constructor and ``draw_samples`` use
    random numbers, since the workers are threads."""

    def draw_samples(self) -> tuple[Tensor, Tensor]:
        """Returns the training samples as [epoch, sample, value], and the held-out ones."""
        raise NotImplementedError

    def optimized_parts(self) -> list[nn.Module]:
        return [self]

    def compute_losses(self, batch: Tensor) -> Iterator[Tensor]:
        """Yields a loss for each of the optimized parts, which takes its step before the next loss is computed."""
        yield F.cross_entropy(self(batch[:, :-1]), batch[:, -1].long())

    def predict(self, inputs: Tensor) -> Tensor:
        return torch.argmax(self(inputs), 1)


class Digits(Task):
    def __init__(self) -> None:
        super().__init__()
        self.layers = _make_mlp(64, 48, 10)

    def forward(self, pixels: Tensor) -> Tensor:
        return cast(Tensor, self.layers(pixels))

    def draw_samples(self) -> tuple[Tensor, Tensor]:
        return _draw_digits(num_epochs=20)


class NormalizedDigits(Digits):
    def __init__(self) -> None:
        super().__init__()
        for position in 3, 1:
            self.layers.insert(position, nn.BatchNorm1d(48))


class DigitsGan(Task):
    """A conditional GAN. It predicts the label of the nearest generated image, so a lack of variety costs too."""

    def __init__(self) -> None:
        super().__init__()
        self.discriminator = _make_mlp(64, 64, 10)  # a score for each label
        self.generator = _make_mlp(_NUM_NOISE_VALUES + 10, 64, 64)
        self._scored_noise = torch.randn(1000, _NUM_NOISE_VALUES)

    def draw_samples(self) -> tuple[Tensor, Tensor]:
        samples, held_out = _draw_digits(num_epochs=40)
        return torch.cat([torch.randn(*samples.shape[:2], _NUM_NOISE_VALUES), samples], 2), held_out

    def optimized_parts(self) -> list[nn.Module]:
        return [self.discriminator, self.generator]

    def compute_losses(self, batch: Tensor) -> Iterator[Tensor]:
        labels = batch[:, -1].long()
        real = batch[:, _NUM_NOISE_VALUES:-1]
        fake = self._generate(batch[:, :_NUM_NOISE_VALUES], labels)
        yield (F.softplus(-self._judge(real, labels)) + F.softplus(self._judge(fake.detach(), labels))).mean()
        yield F.softplus(-self._judge(fake, labels)).mean()

    def predict(self, inputs: Tensor) -> Tensor:
        labels = torch.arange(len(self._scored_noise)) % 10
        return labels[torch.cdist(inputs, self._generate(self._scored_noise, labels)).argmin(1)]

    def _generate(self, noise: Tensor, labels: Tensor) -> Tensor:
        return cast(Tensor, self.generator(torch.cat([noise, 5 * F.one_hot(labels, 10)], 1)))

    def _judge(self, images: Tensor, labels: Tensor) -> Tensor:
        return torch.gather(self.discriminator(images), 1, labels[:, None])


class Text(Task):
    """Predicts a byte of the standard library's source from the six before it."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(128, 8)
        self.layers = _make_mlp(48, 64, 128)

    def forward(self, context: Tensor) -> Tensor:
        return cast(Tensor, self.layers(self.table(context).flatten(1)))

    def draw_samples(self) -> tuple[Tensor, Tensor]:
        samples, held_out = draw_windows(76_800)
        return samples[None, :, :7], held_out.unfold(1, 7, 1).flatten(0, 1)


class SparseText(Text):
    """Looks up hashed trigrams in a table with sparse gradients, which has most of the weights."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(_NUM_TRIGRAM_ROWS, 12, sparse=True)

    def forward(self, context: Tensor) -> Tensor:
        return super().forward(context.unfold(1, 3, 1) @ torch.tensor([128**2, 128, 1]) % _NUM_TRIGRAM_ROWS)


def _make_mlp(num_inputs: int, width: int, num_outputs: int) -> nn.Sequential:
    return nn.Sequential(
        nn.Linear(num_inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, num_outputs)
    )


def _draw_digits(*, num_epochs: int) -> tuple[Tensor, Tensor]:
    digits = _read_digits()
    return digits[torch.rand(num_epochs, _NUM_TRAINING_DIGITS).argsort(1)], digits[_NUM_TRAINING_DIGITS:]


@cache
def _read_digits() -> Tensor:
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return torch.column_stack([pixels / 16, labels])[order].float()
