"""A run that the released version saved continues, and ends where that version would have ended it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.processes.runner import Runner

RELEASED = Path(__file__).with_name("released")


@pytest.mark.parametrize(
    ("run", "weights"),  # what the released version ends with when nothing is killed
    [("sync", 10.140406152838592), pytest.param("local3", 9.80241973419619, marks=pytest.mark.long)],
)
def test_a_run_of_the_released_version_continues(run: str, weights: float, runner: Runner) -> None:
    shutil.copytree(RELEASED, runner.folder, dirs_exist_ok=True)
    ended = runner.paceline("resume", "--json", run)
    assert ended.code == 0, ended.err
    log = (runner.folder / run / "logs" / "worker-0.log").read_text()
    assert [float(line) for line in log.splitlines()][-1] == pytest.approx(weights, rel=1e-12)
