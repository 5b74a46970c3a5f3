"""A run that goes on from a checkpoint comes to what it would have come to."""

from __future__ import annotations

import shutil
from collections.abc import Callable

from tests.support.processes import pause_points
from tests.support.processes.runner import CommandResult, Runner, RunningCommand
from tests.support.processes.training import final_values


def assert_resume_is_bitwise_equal(
    runner: Runner, script: str, start: Callable[..., list[RunningCommand]], *, every: int = 5
) -> None:
    """From the second of the checkpoints made every so many steps. ``start(name, **variables)``: workers, by rank."""
    pause_points.prepare(runner, [])
    runner.write("train.py", script)
    whole = _wait_for_ranks(start("train.py", PACELINE_CHECKPOINT_EVERY=str(every), PACELINE_KEEP_CHECKPOINTS="9"))
    expected = final_values(whole)
    (whole.directory / "numbers.json").unlink()
    for late in sorted((whole.directory / "checkpoints").iterdir())[2:]:
        shutil.rmtree(late)
    # By its name: ``last`` begins a new run where the newest is done.
    resumed = _wait_for_ranks(start("train.py", PACELINE_RESUME=whole.directory.name, PACELINE_JSON="1"))
    assert f"continues after step {2 * every}" in resumed.err
    assert final_values(resumed) == expected


def _wait_for_ranks(all_: list[RunningCommand]) -> CommandResult:
    """Rank 0's, when all have ended well."""
    *_, first = [running.end() for running in reversed(all_)]
    assert first.code == 0, first.err
    return first
