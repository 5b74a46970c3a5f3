"""Trainings that must give the same result with remote workers as with local ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

SAMPLES, EPOCHS = 48, 3


def data() -> TensorDataset:
    generator = torch.Generator().manual_seed(3)
    inputs = torch.randn(SAMPLES, 6, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, inputs.sum(1, keepdim=True))


def model(*, norm: bool = False) -> nn.Sequential:
    layers = [nn.Linear(6, 8), nn.BatchNorm1d(8) if norm else nn.Tanh(), nn.Linear(8, 1)]
    return with_fixed_weights(nn.Sequential(*layers).to(torch.float64))


def with_fixed_weights(net: Any) -> Any:
    """Draws the same parameters every time, whatever random numbers other threads draw."""
    generator = torch.Generator().manual_seed(5)
    with torch.no_grad():
        for parameter in net.parameters():
            parameter.copy_(torch.rand(parameter.shape, generator=generator, dtype=parameter.dtype) - 0.5)
    return net


def train(run: Any, make: Callable[[Any], optim.Optimizer], *, norm: bool = False, clip: bool = False) -> list[float]:
    """Returns all parameters and buffers at the end, as one list."""
    net = model(norm=norm)
    optimizer = make(net.parameters())
    schedule = optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
    net, optimizer, schedule, loader = run.wrap(net, optimizer, schedule, DataLoader(data(), batch_size=4))
    for _ in range(EPOCHS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = ((net(inputs) - targets) ** 2).mean()
            loss.backward()
            if clip:
                nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
            schedule.step()
            run.log(loss=loss.item())
    return [value for tensor in net.state_dict().values() for value in tensor.flatten().tolist()]


OPTIMIZER_FACTORIES: dict[str, Callable[[Any], optim.Optimizer]] = {
    "adam": lambda p: optim.Adam(p, lr=0.01),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.05, initial_accumulator_value=0.1),
    "momentum": lambda p: optim.SGD(p, lr=0.01, momentum=0.9),
}


def train_irregular_steps(run: Any) -> list[float]:
    """Has uneven epochs. One step is over two batches, one gradient is changed after backward, and one is set to
    None."""
    net = with_fixed_weights(
        nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3), nn.Linear(3, 1)).to(torch.float64)
    )
    optimizer = optim.Adam(net.parameters(), lr=0.01)
    few = TensorDataset(*(tensor[:44] for tensor in data().tensors))
    net, optimizer, loader = run.wrap(net, optimizer, DataLoader(few, batch_size=4))
    for _ in range(EPOCHS):
        for number, (inputs, targets) in enumerate(loader):
            ((net(inputs) - targets) ** 2).mean().backward()
            if number == 1:
                continue
            if number == 3:
                net[2].weight.grad.data.mul_(0.5)
            if number == 4:
                net[0].bias.grad = None
            optimizer.step()
            optimizer.zero_grad()
    run.barrier()
    return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]


class CountingOptimizer(optim.Optimizer):
    """An optimizer that adds one wherever the gradient is not zero, whatever the gradient was divided by."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {})

    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.data.add_((parameter.grad != 0).to(parameter.dtype))


def count(run: Any, kind: str = "plain") -> list[float]:
    counts = nn.Parameter(torch.zeros(SAMPLES, dtype=torch.float64))
    optimizer = CountingOptimizer([counts])
    batches: Any = DataLoader(TensorDataset(torch.arange(SAMPLES)), batch_size=4, shuffle=True)
    if kind == "stream":
        batches = [(torch.arange(first, first + 4),) for first in range(0, SAMPLES, 4)]
    optimizer, loader = run.wrap(optimizer, batches)
    for _ in range(EPOCHS):
        for (numbers,) in loader:
            optimizer.zero_grad()
            counts.grad = torch.zeros_like(counts)
            counts.grad[numbers] = 1.0
            optimizer.step()
            run.log(loss=0.0)
    return list(counts.tolist())


def train_embedding(run: Any, make: Callable[[Any], optim.Optimizer]) -> list[float]:
    table = with_fixed_weights(nn.Embedding(20, 3, sparse=True, dtype=torch.float64))
    optimizer = make(table.parameters())
    loader = DataLoader(TensorDataset(torch.arange(SAMPLES) % 17), batch_size=4)
    table, optimizer, loader = run.wrap(table, optimizer, loader)
    for _ in range(EPOCHS):
        for (numbers,) in loader:
            optimizer.zero_grad()
            (table(numbers) ** 2).sum().backward()
            optimizer.step()
    run.barrier()
    return list(table.weight.flatten().tolist())


def train_alternating_tables(run: Any) -> list[float]:
    """Has two tables, of which each worker uses one in a step, and the other one in the next."""
    tables = with_fixed_weights(nn.ModuleList([nn.Embedding(8, 3, sparse=True, dtype=torch.float64) for _ in range(2)]))
    tables, optimizer = run.wrap(tables, optim.SGD(tables.parameters(), lr=0.1))
    for step in range(6):
        optimizer.zero_grad()
        (tables[(step + run.rank) % 2](torch.tensor([step, run.rank])) ** 2).sum().backward()
        optimizer.step()
    run.barrier()
    return [value for parameter in tables.parameters() for value in parameter.flatten().tolist()]
