"""Who trains on what: every number has one owner, whoever computes it and whenever."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.config import ASSIGN_MODES
from paceline.core.data.sample_assignment import batch_bounds, epoch_seed, owner_ranks, splitmix64

WORKERS = st.integers(1, 256)
SEEDS = st.integers(0, 2**63 - 1)
EPOCHS = st.integers(0, 10**6)


@given(st.sampled_from(ASSIGN_MODES), st.integers(0, 400), WORKERS, SEEDS, EPOCHS)
def test_each_sample_has_one_valid_owner(assign: str, total: int, workers: int, seed: int, epoch: int) -> None:
    found = owner_ranks(assign, np.arange(total), total, workers, seed, epoch)
    assert found.shape == (total,)
    assert found.dtype == np.int64
    assert ((found >= 0) & (found < workers)).all()


@pytest.mark.slow
@given(st.sampled_from(ASSIGN_MODES), st.integers(1, 10**12), WORKERS, SEEDS, EPOCHS, st.data())
def test_owner_is_independent_of_other_queried_samples(
    assign: str, total: int, workers: int, seed: int, epoch: int, data: st.DataObject
) -> None:
    numbers = np.array(data.draw(st.lists(st.integers(0, total - 1), min_size=1, max_size=20)))
    together = owner_ranks(assign, numbers, total, workers, seed, epoch)
    alone = [owner_ranks(assign, np.array([number]), total, workers, seed, epoch)[0] for number in numbers]
    assert together.tolist() == alone


def test_round_robin_cycles_through_workers() -> None:
    assert owner_ranks("round_robin", np.arange(7), 7, 3, 0, 0).tolist() == [0, 1, 2, 0, 1, 2, 0]


@given(st.integers(1, 500), st.integers(1, 40))
def test_blocks_are_contiguous_and_balanced(total: int, workers: int) -> None:
    found = owner_ranks("block", np.arange(total), total, workers, 0, 0)
    assert (np.diff(found) >= 0).all()
    held = np.bincount(found, minlength=workers)
    assert held.max() - held.min() <= 1


@given(SEEDS, SEEDS, EPOCHS, EPOCHS)
def test_hash_owner_is_stable_across_epochs_and_seeds(seed: int, other: int, epoch: int, later: int) -> None:
    numbers = np.arange(50)
    assert (owner_ranks("hash", numbers, 50, 7, seed, epoch) == owner_ranks("hash", numbers, 50, 7, other, later)).all()


@given(st.integers(0, 300), st.integers(1, 40), st.integers(1, 9), st.booleans())
def test_order_is_split_into_at_least_one_batch_per_worker(
    samples: int, size: int, workers: int, drop_last: bool
) -> None:
    bounds = batch_bounds(samples, size, workers, drop_last)
    sizes = np.diff(bounds)
    used = samples // size * size if drop_last else samples
    assert (bounds[0], bounds[-1]) == (0, used)
    assert len(sizes) >= min(workers, used)
    if len(sizes) > workers:
        assert set(sizes[: len(sizes) // workers * workers - workers]) <= {size}
        assert len(sizes) % workers == 0 or drop_last or used % (size * workers) < 2 * workers
    assert all(0 < one <= size for one in sizes)


def test_hash_is_stable_across_releases() -> None:
    """Holders of data are told once which samples are theirs."""
    assert owner_ranks("hash", np.arange(16), 16, 5, 0, 0).tolist() == EXPECTED_HASH_OWNERS


EXPECTED_HASH_OWNERS = [0, 0, 2, 4, 1, 4, 0, 4, 3, 2, 0, 4, 2, 1, 3, 0]


@pytest.mark.parametrize("assign", ["hash", "random"])
@pytest.mark.parametrize("workers", [2, 3, 16])
def test_hash_and_random_shards_are_balanced(assign: str, workers: int) -> None:
    total = 40_000
    held = np.bincount(owner_ranks(assign, np.arange(total), total, workers, 3, 4), minlength=workers)
    even = total / workers
    assert (abs(held - even) < 6 * np.sqrt(even)).all()


def test_random_owners_change_with_epoch_and_seed() -> None:
    numbers = np.arange(1000)
    draws = [owner_ranks("random", numbers, 1000, 4, seed, epoch) for seed in (0, 1) for epoch in (0, 1, 2)]
    for place, one in enumerate(draws):
        for other in draws[place + 1 :]:
            assert 0.15 < (one == other).mean() < 0.35  # a quarter, by chance


@given(st.lists(st.integers(0, 2**64 - 1), unique=True, max_size=50))
def test_mixing_is_injective(values: list[int]) -> None:
    mixed = splitmix64(np.array(values, dtype=np.uint64))
    assert len(set(mixed.tolist())) == len(values)


def test_mixing_matches_splitmix64() -> None:
    """The first outputs of the published generator with seed 1234567."""
    state, found = 1234567, []
    for _ in range(5):
        found.append(int(splitmix64(np.uint64(state))))
        state = (state + 0x9E3779B97F4A7C15) % 2**64
    assert found == [
        6457827717110365317,
        3203168211198807973,
        9817491932198370423,
        4593380528125082431,
        16408922859458223821,
    ]


@given(SEEDS, EPOCHS)
def test_epoch_seeds_fit_torch_and_numpy(seed: int, epoch: int) -> None:
    assert 0 <= epoch_seed(seed, epoch) < 2**63
    assert epoch_seed(seed, epoch) == epoch_seed(seed, epoch)


def test_epoch_seeds_differ() -> None:
    found = {epoch_seed(seed, epoch) for seed in range(50) for epoch in range(50)}
    assert len(found) == 2500
