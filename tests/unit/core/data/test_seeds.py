"""Claims about random numbers of scripts that name no generator."""

from __future__ import annotations

import random
from collections.abc import Iterator

import numpy as np
import pytest
import torch

from paceline.core.data.seeds import PerRankSeeder, seed_all, temporary_seed


@pytest.fixture(autouse=True)
def isolate_rng() -> Iterator[None]:
    """The tests' own numbers go on behind each of these."""
    with temporary_seed(0):
        yield


def draw() -> tuple[float, ...]:
    return torch.rand(()).item(), random.random(), float(np.random.random())


def draw_for_rank(rank: int) -> tuple[float, ...]:
    seed_all(7)
    draw()
    PerRankSeeder(rank).reseed()
    return draw()


def test_same_seed_draws_same_numbers() -> None:
    seed_all(2**40)
    first = draw()
    seed_all(2**40)
    assert draw() == first


def test_worker_seeds_are_distinct_and_reproducible() -> None:
    seed_all(7)
    draw()
    alone = draw()
    drawn = [draw_for_rank(rank) for rank in range(4)]
    assert drawn[0] == alone
    assert [len(set(numbers)) for numbers in zip(*drawn, strict=True)] == [4, 4, 4]
    assert drawn == [draw_for_rank(rank) for rank in range(4)]


def test_worker_seeds_diverge_again_after_manual_seed() -> None:
    own, folds = [PerRankSeeder(rank) for rank in range(3)], []
    for seed in (42, 43, 42):
        folds.append([])
        for one in own:
            seed_all(seed)
            one.reseed()
            folds[-1].append(draw())
    assert len({*folds[0], *folds[1]}) == 6
    assert folds[2] == folds[0]


def test_seeded_block_restores_script_rng_state() -> None:
    seed_all(1)
    wanted = [draw(), draw()]
    seed_all(1)
    first = draw()
    with temporary_seed(5):
        draw()
    assert [first, draw()] == wanted
