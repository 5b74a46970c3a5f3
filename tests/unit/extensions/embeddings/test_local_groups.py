"""In one process, tables that share a store end with the same bits as tables that each have a parameter group."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim

import paceline
from tests.support.embeddings.stores import ID_POOL, random_ids


class Training:
    def __init__(self, kind: Any, *, is_grouped: bool, **options: Any) -> None:
        torch.manual_seed(0)
        self.tables = nn.ModuleList(paceline.Embedding(width, **options) for width in (3, 3, 3, 4))
        parts = [self.tables] if is_grouped else self.tables
        self.make_optimizer = lambda kind: kind([{"params": part.parameters()} for part in parts], lr=0.1)
        self.optimizers = [self.make_optimizer(kind)]

    def train(self, steps: range) -> None:
        """Every third step leaves out one table."""
        for step in steps:
            self.tables.zero_grad()
            for number, table in enumerate(self.tables):
                if (step % 3, number) != (2, 1):
                    (table(random_ids(4 * step + number, 30, 60)) - 1).square().sum().backward()
            for optimizer in self.optimizers:
                optimizer.step()

    def num_stores(self) -> int:
        return len({table.window.row_source.store for table in self.tables})

    def result(self) -> dict[str, Any]:
        """Returns all that can be saved but the times, with the rows in the order of their ids."""
        result = {}
        states = self.optimizers[0].state_dict()["state"]
        for number, table in enumerate(self.tables):
            saved = table.state_dict()
            order = saved["ids"].argsort()
            saved |= {name: saved[name][order] for name in ("ids", "weight", "count", "last_step")}
            saved |= {"len": torch.tensor(len(table.window.row_source)), "lookup": table(ID_POOL[:70])}
            for name, value in states.get(number * len([*table.parameters()]), {}).items():
                saved[f"state.{name}"] = value[order] if value.dim() else value
            result |= {f"{number}.{name}": value.tolist() for name, value in saved.items() if "time" not in name}
        return result


def reload_both(training: Training) -> None:
    weights, state = copy.deepcopy((training.tables.state_dict(), training.optimizers[0].state_dict()))
    training.train(range(20, 22))
    training.tables.load_state_dict(weights)
    training.optimizers[0].load_state_dict(state)


def load_rows_after_snapshot(training: Training) -> None:
    training.tables.state_dict()
    training.tables[1].load_rows(ID_POOL[50:70], torch.ones(20, 3))


def replace_optimizer(training: Training) -> None:
    training.optimizers = [training.make_optimizer(optim.RMSprop)]


def divide_among_optimizers(training: Training) -> None:
    tables = training.tables
    training.optimizers = [optim.Adam(tables[:1].parameters()), optim.SGD(tables[1:].parameters(), lr=0.1)]


def add_momentum(training: Training) -> None:
    for group in training.optimizers[0].param_groups:
        group["momentum"] = 0.5


# What the script does between two steps, and the number of stores some steps later.
CHANGES: dict[str, tuple[Callable[[Training], object], int]] = {
    "reload both": (reload_both, 2),
    "reload optimizer": (lambda each: each.optimizers[0].load_state_dict(each.optimizers[0].state_dict()), 2),
    "reload one table": (lambda each: each.tables[1].load_state_dict(each.tables[2].state_dict()), 3),
    "load new rows": (lambda each: each.tables[1].load_rows(ID_POOL[60:70], torch.ones(10, 3)), 2),
    "load saved rows": (load_rows_after_snapshot, 3),
    "convert one table": (lambda each: each.tables[1].double(), 3),
    "replace optimizer": (replace_optimizer, 2),
    "divide": (divide_among_optimizers, 3),
    "momentum": (add_momentum, 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [optim.SGD, optim.Adagrad])
@pytest.mark.parametrize("change", CHANGES)
def test_grouped_tables_equal_separate_tables(change: str, kind: Any) -> None:
    grouped, separate = Training(kind, is_grouped=True), Training(kind, is_grouped=False)
    apply_change, num_stores = CHANGES[change]
    for training in (grouped, separate):
        training.train(range(3))
        assert training.num_stores() == (2 if training is grouped else 4)
        apply_change(training)
        training.train(range(3, 7))
    assert grouped.num_stores() == num_stores
    assert grouped.result() == separate.result()


@pytest.mark.slow
def test_group_keeps_each_tables_admission_and_expiry() -> None:
    options = {"admit": 2, "expire": 3, "distinct_ids": 1000}
    grouped, separate = (Training(optim.Adam, is_grouped=is_grouped, **options) for is_grouped in (True, False))
    for training in (grouped, separate):
        training.train(range(6))
        replace_optimizer(training)
        training.train(range(6, 12))
    assert grouped.num_stores() == 2
    assert grouped.result() == separate.result()


def test_new_stateless_optimizer_copies_no_rows() -> None:
    training = Training(optim.SGD, is_grouped=True)
    training.train(range(1))
    store = training.tables[0].window.row_source.store
    training.optimizers = [training.make_optimizer(optim.SGD)]
    training.train(range(1, 2))
    assert training.tables[0].window.row_source.store is store
