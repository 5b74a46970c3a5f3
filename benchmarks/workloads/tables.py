"""The model that ``columns`` measures, over three tables: an airline's flights, the weather, and airports.

    python -m benchmarks.workloads.tables SIZE SOCKET THREADS                     # a plain loop in one process
    paceline run [OPTIONS] -m benchmarks.workloads.tables SIZE SOCKET             # with paceline
    paceline join ADDRESS --key KEY benchmarks/workloads/tables.py SIZE PARTY     # only the table of this party

The airline has the labels and trains. A flight has a row in each of the other tables. All rows have been matched, and
all batches are made, before the first step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any
from zlib import crc32

import torch
import torch.nn.functional as F
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader, Dataset

from benchmarks.harness.slices import die_with_the_benchmark, listen

PARTIES = ("weather", "airport")
BATCH = 1024
_BATCHES, _ENDLESS = 8, 10_000_000
_OWN = 13  # fields of a flight
_LR = 1e-6  # see ``jobs``


@dataclass(frozen=True)
class Size:
    """``fields``: of a table's row. The table's net makes ``hidden`` and then ``out`` values of them."""

    fields: int
    hidden: int
    out: int
    rows: int = 20_000

    def features(self, party: str) -> Tensor:
        return torch.randn(self.rows, self.fields, generator=torch.Generator().manual_seed(crc32(party.encode())))

    def net(self) -> nn.Module:
        return nn.Sequential(nn.Linear(self.fields, self.hidden), nn.ReLU(), nn.Linear(self.hidden, self.out))


SIZES = {"small": Size(13, 64, 32), "heavy": Size(512, 1024, 256)}


class Flights(Dataset[tuple[Tensor, ...]]):
    """Batches of: a flight's own fields, its row in each party's table, and whether it was late."""

    def __init__(self, size: Size, batch: int = BATCH) -> None:
        some = torch.Generator().manual_seed(0)
        self._batches = [
            (
                torch.randn(batch, _OWN, generator=some),
                *(torch.randint(size.rows, (batch,), generator=some) for _ in PARTIES),
                torch.randint(2, (batch,), generator=some).float(),
            )
            for _ in range(_BATCHES)
        ]

    def __len__(self) -> int:
        return _ENDLESS

    def __getitem__(self, number: int) -> tuple[Tensor, ...]:
        return self._batches[number % _BATCHES]


class Top(nn.Module):
    """The airline's layers: over its own fields, and over what the parties' nets make of theirs."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.own = nn.Sequential(nn.Linear(_OWN, 64), nn.ReLU(), nn.Linear(64, 32))
        self.top = nn.Sequential(nn.ReLU(), nn.Linear(32 + len(PARTIES) * size.out, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, flights: Tensor, *found: Tensor) -> Tensor:
        late: Tensor = self.top(torch.cat([self.own(flights), *found], 1))
        return late.squeeze(1)


class Rows(nn.Module):
    """A table whose rows go through its net."""

    def __init__(self, size: Size, party: str) -> None:
        super().__init__()
        self.net, self._features = size.net(), size.features(party)

    def forward(self, rows: Tensor) -> Tensor:
        found: Tensor = self.net(self._features[rows])
        return found


class Late(nn.Module):
    """The whole model. ``parts``: a module for each party, that takes the numbers of rows."""

    def __init__(self, size: Size, parts: Iterable[nn.Module]) -> None:
        super().__init__()
        self.parts, self.top = nn.ModuleList(parts), Top(size)

    def forward(self, flights: Tensor, *rows: Tensor) -> Tensor:
        late: Tensor = self.top(flights, *(part(part_rows) for part, part_rows in zip(self.parts, rows, strict=True)))
        return late


def make_optimizer(model: nn.Module) -> optim.Optimizer:
    return optim.AdamW(model.parameters(), lr=_LR, fused=True)


def make_step(model: nn.Module, optimizer: optim.Optimizer, batches: Iterable[Any]) -> Callable[[], None]:
    iterator: Iterator[Any] = iter(batches)

    def step() -> None:
        *inputs, late = next(iterator)
        optimizer.zero_grad()
        F.binary_cross_entropy_with_logits(model(*inputs), late).backward()
        optimizer.step()

    return step


def train_alone(size: Size, path: str, threads: int) -> None:
    die_with_the_benchmark()
    torch.set_num_threads(threads)
    torch.manual_seed(0)
    model = Late(size, [Rows(size, party) for party in PARTIES])
    listen(make_step(model, make_optimizer(model), DataLoader(Flights(size), batch_size=None)), 0, path)


def train(size: Size, path: str, parties: Iterable[str] = PARTIES) -> None:
    """Trains with paceline. The script of a party ends at its ``run.columns``."""
    import paceline

    def build(party: str) -> paceline.Columns:
        return paceline.Columns(keys=[torch.arange(size.rows)], features=size.features(party), net=size.net())

    run = paceline.init()
    model = Late(size, [run.columns(party, partial(build, party)) for party in parties])
    loader = DataLoader(Flights(size, BATCH // run.num_workers), batch_size=None)
    model, optimizer, loader = run.wrap(model, make_optimizer(model), loader)
    listen(make_step(model, optimizer, loader), 0, path)


if __name__ == "__main__":
    table_size, place, *more = SIZES[sys.argv[1]], *sys.argv[2:]
    if place in PARTIES:
        train(table_size, "", [place])
    elif more:
        train_alone(table_size, place, int(more[0]))
    else:
        train(table_size, place)
