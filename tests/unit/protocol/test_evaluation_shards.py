"""Examples of what worker 0 of three finds at the end of its shard of an evaluation."""

from __future__ import annotations

import pytest

from paceline.protocol.evaluation_shards import (
    EvaluationPhase,
    EvaluationProgress,
    EvaluationRecord,
    check_progress,
    choose_owners,
    have_overlapping_shards,
)

IDLE, READING, WAITING, DONE, SUMMING = EvaluationPhase
OWNERS = (0, 1, 2)


def record(phase: EvaluationPhase, *shards: int, evaluation_id: int = 7) -> EvaluationRecord:
    return EvaluationRecord(phase, evaluation_id, OWNERS, shards)


@pytest.mark.parametrize(
    ("second", "third", "missing", "expected"),
    [
        pytest.param(record(READING, 1), record(WAITING, 2), (), ((1,), (), ()), id="undisturbed"),
        pytest.param(record(READING, 1), record(READING, 2), (2,), ((1,), (), (2,)), id="died"),
        pytest.param(record(READING, 1, 2), record(IDLE), (2,), ((1,), (), ()), id="taken over"),
        pytest.param(record(WAITING, 1, 2), record(IDLE), (1, 2), ((), (), (1, 2)), id="died after taking over"),
        pytest.param(record(DONE, 1), record(SUMMING, 2), (2,), ((), (), ()), id="died in the sum"),
        pytest.param(record(IDLE, 1), record(IDLE), (2,), ((), (1,), ()), id="not begun"),
        pytest.param(record(WAITING, 1, evaluation_id=8), record(DONE, 2), (), ((), (), ()), id="in another loop"),
    ],
)
def test_only_shards_missing_from_sum_are_taken_over(
    second: EvaluationRecord, third: EvaluationRecord, missing: tuple[int, ...], expected: tuple[tuple[int, ...], ...]
) -> None:
    assert check_progress(record(WAITING, 0), {1: second, 2: third}, missing, ()) == EvaluationProgress(*expected)


def test_owners_stay_if_worker_is_lost_between_two_workers_beginning() -> None:
    assert choose_owners(7, 0, (0, 1), [record(READING, 1)]) == OWNERS
    assert choose_owners(7, 0, (0, 1), [record(IDLE, 1)]) == (0, 1)


def test_overlap_is_shard_read_twice_or_other_division() -> None:
    assert not have_overlapping_shards([record(SUMMING, 0, 2), record(SUMMING, 1)])
    assert have_overlapping_shards([record(SUMMING, 0, 1), record(SUMMING, 1)])
    assert have_overlapping_shards([record(SUMMING, 0), EvaluationRecord(SUMMING, 7, (0, 1), (1,))])
