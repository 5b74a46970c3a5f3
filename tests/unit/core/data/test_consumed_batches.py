"""What is left of an epoch that was dealt to other workers: everything but what they had trained on, in order."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.config import Job
from paceline.core.data.assign import cut, owners
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.epochs.data_position import has_same_sharding, trained_before
from paceline.errors import ConfigError
from paceline.paces import Async
from paceline.protocol.sharding import ALL


@given(
    st.integers(1, 60),
    st.integers(1, 5),
    st.sampled_from(["round_robin", "hash", "block", "random"]),
    st.lists(st.integers(0, 6) | st.just(ALL), min_size=4, max_size=4),
    st.integers(0, 3),
)
def test_done_and_left_are_the_whole_epoch(samples: int, size: int, assign: str, done: list[int], seed: int) -> None:
    order = np.random.default_rng(seed).permutation(samples)
    left = TrainedBatches(2, 4, assign, seed, tuple(done), size=size).samples_left(order, size + 1, samples)
    gone: list[int] = []
    for worker in range(4):
        if assign == "round_robin":
            mine = np.split(order, cut(samples, size, 4)[1:-1])[worker::4]
            gone += [int(number) for batch in mine[: done[worker]] for number in batch]
        else:
            held = order[owners(assign, order, samples, 4, seed, 2) == worker]
            gone += held[: done[worker] * size].tolist()
    assert sorted([*left.tolist(), *gone]) == list(range(samples))
    places = {int(number): place for place, number in enumerate(order)}
    assert [places[number] for number in left.tolist()] == sorted(places[number] for number in left.tolist())


def test_by_lease_what_came_back_is_left() -> None:
    trained = TrainedBatches(0, 2, "lease", 0, (), first=5, before=(1, 3))
    assert list(trained.batches_left("abcdefg", None)) == ["b", "d", "f", "g"]
    assert trained.samples_left(np.arange(13), 2, 13).tolist() == [2, 3, 6, 7, 10, 11, 12]


def test_batches_of_a_stream_are_counted_by_their_owner() -> None:
    trained = TrainedBatches(0, 3, "round_robin", 0, (2, 0, 1))
    assert list(trained.batches_left("abcdefgh", None)) == ["b", "e", "f", "g", "h"]


def test_batches_of_a_stream_that_are_smaller_now_are_counted_by_their_samples() -> None:
    """Two batches of 6 were trained on, and the fourth."""
    trained = TrainedBatches(0, 2, "round_robin", 0, (1, 2), size=6)
    assert list(trained.batches_left(range(12), None, 3)) == [4, 5, *range(8, 12)]
    assert list(trained.batches_left(range(12), None, 0)) == [2, *range(4, 12)]


def test_an_epoch_that_version_0_1_0_has_finished_leaves_nothing() -> None:
    """That version left the last of these three batches whole. Today each worker gets a half."""
    known = {"passes": 0, "before": [], "done": [2, 1], "ledger": None}
    state, job = {"assign": "round_robin", "seed": 0, "loaders": [known]}, Job("digits", workers=2)
    ((trained,),) = trained_before(state, job)
    assert trained.samples_left(np.arange(12), 4, 12).tolist() == []
    assert not has_same_sharding(state, known, job)


def test_last_batch_is_whole_at_async_and_cut_after_a_resume_at_sync() -> None:
    """Three batches of 4: at async, worker 0 has two. It has trained on the first, and worker 1 on its only one."""
    known = {"passes": 0, "size": 4, "before": [], "done": [1, 1], "ledger": None, "uncut": True}
    state = {"assign": "round_robin", "seed": 0, "loaders": [known]}
    ((trained,),) = trained_before(state, Job("digits", workers=2))
    assert trained.samples_left(np.arange(12), 4, 12).tolist() == [8, 9, 10, 11]
    known["done"] = [2, 1]
    assert not has_same_sharding(state, known, Job("digits", workers=2))
    assert has_same_sharding(state, known, Job("digits", workers=2, pace=Async(), assign="round_robin"))


def test_epoch_goes_on_with_the_pieces_with_which_it_began() -> None:
    known = {"passes": 3, "size": 4, "before": [], "done": [1, 1], "ledger": None}
    state = {"assign": "round_robin", "seed": 0, "loaders": [known]}
    with pytest.raises(ConfigError, match="began without --split-batches"):
        trained_before(state, Job("digits", workers=2, split_batches=True))
    known["done"] = [0, 0]
    assert trained_before(state, Job("digits", workers=2, split_batches=True))
