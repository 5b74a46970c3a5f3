"""The launcher warns once of each kind of difference between the workers' reports, and of nothing else."""

from __future__ import annotations

import tracemalloc
from itertools import permutations
from typing import Any

import msgspec
import pytest

from paceline.protocol.messages import MAX_REPLICA_TEXT, MAX_REPLICA_VALUES, ReplicaState
from paceline.protocol.replica_comparison import MAX_POSITIONS, ReplicaComparison


def weights(epoch: int, bias: str = "1", version: str = "") -> ReplicaState:
    return ReplicaState(f"after epoch {epoch}", {"weights": {"weight": "0", "bias": bias}}, weights_version=version)


def samples(epoch: int, count: int, planned: int | None = 10) -> ReplicaState:
    return ReplicaState(f"after epoch {epoch}", {}, 0, planned, num_samples=count, num_workers=2)


def compare(*reports: tuple[int, ReplicaState]) -> list[str]:
    comparison = ReplicaComparison()
    texts = [each.what for rank, state in reports for each in comparison.add_report(rank, state)]
    differences = list(comparison.difference_by_kind.values())
    assert texts == [f"the replicas differ: {d}" for d in differences]
    return differences


@pytest.mark.parametrize("order", [*permutations(range(3))], ids=str)
def test_difference_is_reported_once_with_last_agreement(order: tuple[int, ...]) -> None:
    reports = [(r, weights(epoch, "2" if r == 2 and epoch > 2 else "1")) for epoch in range(1, 6) for r in order]
    (text,) = compare(*reports)
    assert text.endswith("and 2 have different weights after epoch 3: bias; they last agreed after epoch 2")


def test_setting_is_named_with_values_in_order_of_ranks() -> None:
    reports = [(rank, ReplicaState("after step 2", {"settings": {"lr": lr}})) for rank, lr in ((3, "0.1"), (1, "0.2"))]
    assert compare(*reports) == [
        "workers 1 and 3 have different settings after step 2: lr is 0.2 and 0.1; they were not compared before"
    ]


@pytest.mark.parametrize(
    "second",
    [
        (1, weights(2, "2")),
        (1, weights(1, "2", version="newer")),
        (1, ReplicaState("after epoch 1", {"weights": {"weight": "0"}, "frozen weights": {"bias": "2"}})),
        (0, weights(1, "2")),
    ],
    ids=["other position", "other version", "left out", "same worker"],
)
def test_only_same_position_version_and_name_are_compared(second: tuple[int, ReplicaState]) -> None:
    assert not compare((0, weights(1)), second)


@pytest.mark.parametrize("count", [3, 5])
def test_samples_are_added_up_and_compared_with_plan(count: int) -> None:
    assert compare((0, samples(1, 6)), (1, samples(1, 4)), (1, samples(2, count)), (0, samples(2, 6))) == [
        f"{6 + count} samples are counted after epoch 2 (worker 0: 6, worker 1: {count}), and 10 were planned; "
        "they last agreed after epoch 1"
    ]


def test_samples_are_not_compared_if_one_count_is_missing_or_partial() -> None:
    assert not compare((0, samples(1, 6)), (0, samples(2, 6)), (1, samples(2, 1, planned=None)))


@pytest.mark.slow
def test_memory_does_not_grow_with_epochs_and_hardly_with_workers() -> None:
    def size_bytes(num_epochs: int, num_workers: int) -> int:
        tracemalloc.start()
        try:
            comparison = ReplicaComparison()
            for epoch in range(num_epochs):
                for rank in range(num_workers):
                    values = {f"layer {index}": str(epoch + 1000) for index in range(MAX_REPLICA_VALUES)}
                    comparison.add_report(rank, ReplicaState(f"after epoch {epoch}", {"weights": values}))
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert size_bytes(4 * MAX_POSITIONS, 8) < 1.5 * size_bytes(MAX_POSITIONS, 2)


@pytest.mark.parametrize(
    "values",
    [
        {"other kind": {}},
        {"weights": {"n" * (MAX_REPLICA_TEXT + 1): ""}},
        {"weights": {"": "v" * (MAX_REPLICA_TEXT + 1)}},
        {"weights": dict.fromkeys(map(str, range(MAX_REPLICA_VALUES + 1)), "")},
    ],
    ids=["kind", "name", "value", "count"],
)
def test_decoder_refuses_report_beyond_limits(values: Any) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode(ReplicaState("", values)), type=ReplicaState)


@pytest.mark.parametrize(
    ("num_steps", "is_constant", "count", "may_be_right"),
    [(8, False, 1, False), (7, False, 1, True), (7, True, 1, False), (7, True, 2, True)],
)
def test_different_rates_may_be_right_only_if_counts_explain_them(
    num_steps: int, is_constant: bool, count: int, may_be_right: bool
) -> None:
    def report(rate: str, num_steps: int, count: int) -> ReplicaState:
        return ReplicaState(
            "after epoch 2",
            {
                "settings": {"lr": rate},
                "schedulers": {"count": str(count)},
                "constant settings": {"lr": rate} if is_constant else {},
                "own steps": {"calls": str(num_steps)},
            },
        )

    comparison = ReplicaComparison()
    comparison.add_report(0, report("0.1", 8, 1))
    assert comparison.add_report(1, report("0.2", num_steps, count))[0].may_be_right == may_be_right
