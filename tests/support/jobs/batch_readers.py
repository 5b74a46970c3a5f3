"""Ways to read batches ahead, keep them or skip them, and a training that uses one."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset


def prefetching(by: int) -> Callable[[Any], Iterator[Any]]:
    """Returns a generator function that has read ``by`` more batches than it has yielded."""

    def read(loader: Any) -> Iterator[Any]:
        held: deque[Any] = deque()
        for batch in loader:
            held.append(batch)
            if len(held) > by:
                yield held.popleft()
        while held:
            yield held.popleft()

    return read


def read_all_first(loader: Any) -> Iterator[Any]:
    yield from list(loader)


def skip_first_batch(loader: Any) -> Iterator[Any]:
    for number, batch in enumerate(loader):
        if number:
            yield batch


def train(
    run: Any, read: Callable[[Any], Iterator[Any]], samples: int, batch: int, steps: int = 1, adds_up: str = ""
) -> list[float]:
    generator = torch.Generator().manual_seed(3)
    inputs = torch.randn(samples, 3, generator=generator, dtype=torch.float64)
    net: Any = nn.Linear(3, 1).to(torch.float64)
    nn.init.constant_(net.weight, 0.1)
    nn.init.constant_(net.bias, 0.2)
    optimizer: Any = optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    loader: Any = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=batch)
    if run is not None:
        net, optimizer, loader = run.wrap(net, optimizer, loader)
    for _ in range(3):
        for x, y in read(loader):
            for _ in range(steps):
                optimizer.zero_grad()
                nn.functional.mse_loss(net(x), y).backward()
                nn.utils.clip_grad_norm_(net.parameters(), 1.0)
                optimizer.step()
            if adds_up == "in the loop":
                run.sum(len(x))
        if adds_up == "behind the loop":
            run.sum(1)
    if run is not None:
        run.barrier()  # the script has trained on its last batch
    return [float(value) for parameter in net.parameters() for value in parameter.detach().flatten()]
