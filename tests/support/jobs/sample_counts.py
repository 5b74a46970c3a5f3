"""Training loops and data loaders that count, in one weight per sample, how often the sample was trained on."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn, optim
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, TensorDataset

from tests.support.jobs.driver import local_runtime

EPOCHS = 2


class Stream(IterableDataset[torch.Tensor]):
    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.arange(self._samples).double())


def numbers(samples: int) -> TensorDataset:
    return TensorDataset(torch.arange(samples).double())


LOADERS: dict[str, Callable[[int, int], Any]] = {
    "in order": lambda n, size: DataLoader(numbers(n), batch_size=size),
    "shuffled": lambda n, size: DataLoader(numbers(n), batch_size=size, shuffle=True),
    "batch sampler": lambda n, size: DataLoader(
        numbers(n),
        batch_sampler=BatchSampler(RandomSampler(range(n), generator=torch.Generator().manual_seed(3)), size, False),
    ),
    "one sample": lambda n, size: DataLoader(TensorDataset(torch.arange(n).double().view(n, 1)), batch_size=None),
    "stream": lambda n, size: DataLoader(Stream(n), batch_size=size),
    "list": lambda n, size: [torch.arange(i, min(i + size, n)).double() for i in range(0, n, size)],
}


def count(make: Callable[[], Any], samples: int, *, every: int = 1, epochs: int = EPOCHS) -> Callable[[Any], Any]:
    """Returns a script that counts its samples in a weight. It steps once for ``every`` batches."""

    def body(run: Any) -> torch.Tensor:
        weight = nn.Parameter(torch.zeros(samples, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        optimizer, loader = run.wrap(optimizer, make())
        for _ in range(epochs):
            for number, batch in enumerate(loader, 1):
                samples_in_batch = batch[0] if isinstance(batch, list) else batch
                gradient = torch.zeros_like(weight)
                gradient[samples_in_batch.long().reshape(-1)] = -1.0
                weight.grad = gradient if weight.grad is None else weight.grad + gradient
                if number % every == 0:
                    optimizer.step()
                    weight.grad = None
            if weight.grad is not None:
                optimizer.step()
                weight.grad = None
        if every > 1:  # a step behind the end of the last epoch may be anybody's
            run.barrier()
            dist_optimizer = local_runtime(run).dist_optimizers[0]
            dist_optimizer.refresh_parameters()
            (weight,) = dist_optimizer.parameters
        return weight.detach().clone()

    return body


def assert_counted(weights: list[torch.Tensor], times: float) -> None:
    for weight in weights:
        assert torch.equal(weight, torch.full_like(weight, times)), weight
