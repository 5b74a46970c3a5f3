"""Training loops that clip gradients, evaluate, load weights or skip steps, for jobs on several hosts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from tests.support.jobs.remote_training import EPOCHS, data, with_fixed_weights


def train_and_evaluate(run: Any, *, bad: int | None = None) -> list[float]:
    """Trains with batches of several sizes, and evaluates after each epoch. ``bad``: the rank of a worker that gets one
    non-finite gradient."""
    net = with_fixed_weights(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).to(torch.float64))
    optimizer = optim.Adam(net.parameters(), lr=0.01)
    loader, test = DataLoader(data(), batch_size=5), DataLoader(data(), batch_size=16)
    net, optimizer, loader, test = run.wrap(net, optimizer, loader, test)
    for epoch in range(EPOCHS):
        net.train()
        for number, (inputs, targets) in enumerate(loader):
            optimizer.zero_grad()
            ((net(inputs) - targets) ** 2).mean().backward()
            if (epoch, number, run.rank) == (1, 0, bad):
                net[0].weight.grad[0, 0] = torch.inf
            optimizer.step()
        net.eval()
        for inputs, _ in test:
            net(inputs)
    run.barrier()
    return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]


def load_weights_and_step(run: Any) -> tuple[float, float]:
    """Loads parameters, takes two steps and loads the optimizer's state, all of it twice. Returns the sum of the
    parameters, and the number of steps in the optimizer's state."""
    net = nn.Linear(2, 1, bias=False)
    net, optimizer = run.wrap(net, optim.Adam(net.parameters(), lr=1.0))
    for value in (3.0, 5.0):
        net.load_state_dict({"weight": torch.full((1, 2), value)})
        for _ in range(2):
            net.weight.grad = torch.ones_like(net.weight)
            optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
    return float(net.weight.detach().sum()), float(optimizer.state_dict()["state"][0]["step"])


def _accumulates(net: nn.Module, rank: int, again: Callable[[], None]) -> list[float]:
    norm = nn.utils.clip_grad_norm_(net.parameters(), 0.5)
    again()
    return [float(norm)]


def _scales(net: nn.Module, rank: int, again: Callable[[], None]) -> list[float]:
    norm = nn.utils.clip_grad_norm_(net.parameters(), torch.inf)
    for parameter in net.parameters():
        if parameter.grad is not None and norm > 0.3:
            parameter.grad.data.mul_(0.3 / norm)
    return [float(norm)]


def _in_two_calls(net: nn.Module, rank: int, again: Callable[[], None]) -> list[float]:
    weights, biases = (part := list(net.parameters()))[::2], part[1::2]
    return [float(nn.utils.clip_grad_norm_(group, 0.2)) for group in (weights, biases, weights)]


def _changes_one(net: nn.Module, rank: int, again: Callable[[], None]) -> list[float]:
    norm = nn.utils.clip_grad_norm_(net.parameters(), 0.5)
    if rank == 2:
        next(net.parameters()).grad = None
    return [float(norm)]


def _clips(max_norm: Callable[[int], float], **options: Any) -> Callable[..., list[float]]:
    return lambda net, rank, again: [float(nn.utils.clip_grad_norm_(net.parameters(), max_norm(rank), **options))]


# How scripts clip -> True if the steps use the all-reduce. Its average has one factor, and is made once in a step.
CLIPPING_STYLES: dict[str, tuple[Callable[..., list[float]], bool]] = {
    "by norm": (_clips(lambda rank: 0.5), True),
    "seldom": (_clips(lambda rank: 5.0), True),
    "by the largest": (_clips(lambda rank: 0.1, norm_type=torch.inf, error_if_nonfinite=True), True),
    "order 3": (_clips(lambda rank: 0.1, norm_type=3.0), True),
    "each host otherwise": (_clips(lambda rank: 0.3 if rank < 2 else 0.5), False),
    "the coordinator's workers otherwise": (_clips(lambda rank: (0.3, 0.4, 0.5, 0.5)[rank]), False),
    "each otherwise": (_clips(lambda rank: (0.3, 0.4, 0.5, 0.6)[rank]), False),
    "to nothing": (_clips(lambda rank: 0.0), False),
    "accumulates after it": (_accumulates, False),
    "by its own means": (_scales, False),
    "in several calls": (_in_two_calls, False),
    "one drops one after it": (_changes_one, False),
}


def train_with_clipping(run: Any, how: Callable[..., list[float]]) -> tuple[list[float], list[float]]:
    """Returns all norms, and all parameters at the end."""
    net = with_fixed_weights(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).to(torch.float64))
    optimizer = optim.SGD(net.parameters(), lr=0.05, momentum=0.9)
    net, optimizer, loader = run.wrap(net, optimizer, DataLoader(data(), batch_size=4))
    norms = []
    for _ in range(EPOCHS):
        for inputs, targets in loader:

            def backward(given: torch.Tensor = inputs, target: torch.Tensor = targets) -> None:
                ((net(given) - target) ** 2).mean().backward()

            optimizer.zero_grad()
            backward()
            norms += how(net, run.rank, backward)
            optimizer.step()
    run.barrier()
    return norms, [value for parameter in net.parameters() for value in parameter.flatten().tolist()]


def train_skipping_steps(run: Any) -> list[float]:
    """Calls ``clip_grad_norm_`` for every batch, but skips ``optimizer.step()`` for some."""
    net = with_fixed_weights(nn.Linear(6, 1).to(torch.float64))
    net, optimizer, loader = run.wrap(net, optim.SGD(net.parameters(), lr=0.05), DataLoader(data(), batch_size=4))
    for epoch in range(EPOCHS):
        for number, (inputs, targets) in enumerate(loader):
            optimizer.zero_grad()
            ((net(inputs) - targets) ** 2).mean().backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            if (epoch + number) % 3:
                optimizer.step()
    run.barrier()
    return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]
