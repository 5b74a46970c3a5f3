"""With ``--batches-per-step``, real runs end with one hash, whatever happens to their workers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes.hashes import Disturbed, train


def _assert_one_hash(folder: Path, way: Disturbed) -> None:
    right, _ = train(folder / "undisturbed", way.undisturbed)
    found, happened = train(folder, way)
    assert len(right) == 1
    assert found == right or happened["told"]


def test_three_workers_that_die_and_read_in_processes_end_with_the_hash_of_one(tmp_path: Path) -> None:
    _assert_one_hash(tmp_path, Disturbed(("processes", "evaluates"), ("--workers", "3", "--restarts", "9"), kills=3))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_random_deaths_joins_and_resumes_leave_the_hash_alone(tmp_path: Path, seed: int) -> None:
    _assert_one_hash(tmp_path, Disturbed.drawn(seed))
