"""A killed rank gets its moving averages back from a rank that has the same, or the run returns to a checkpoint."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.ddp.snippets import AVERAGES, RIGHT_MOVING_AVERAGE
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(300)

SHARED = {"copied", "swa", "shadow", "replaced", "flat", "late"}


def run_with_kills(runner: Runner, kills: str, num_ranks: int = 2, num_rows: int = 1):
    """Returns each rank's results, the variables that each warning names, and the run's messages."""
    ended = runner.run(AVERAGES, "--workers", str(num_ranks), args=[str(num_rows), *kills.split()])
    assert ended.code == 0, ended.err
    results = [json.loads((runner.cwd / f"result-{rank}.json").read_text()) for rank in range(num_ranks)]
    return results, re.findall(r"may differ from an uninterrupted run in (.*)", ended.err), ended.err


def assert_shared_averages_are_right(results) -> None:
    averages = [{name: result[name] for name in SHARED} for result in results]
    assert averages == [averages[0]] * len(results)
    assert averages[0]["copied"] == pytest.approx(RIGHT_MOVING_AVERAGE)


@pytest.mark.parametrize(
    "num_rows", [pytest.param(1, marks=pytest.mark.long), pytest.param(1 << 14, marks=pytest.mark.slow)]
)
def test_averages_survive_kill(num_rows: int, runner: Runner) -> None:
    """With many rows the outputs are not recorded, so the clocks and counters are in doubt too."""
    results, warnings, output = run_with_kills(runner, "0:15", num_rows=num_rows)
    assert_shared_averages_are_right(results)
    assert warnings == [], output
    assert "note: worker 0 has copied `copied`" in output


@pytest.mark.long
@pytest.mark.parametrize(("kills", "num_ranks"), [("0:15 1:15", 3), ("0:10 1:15", 2), ("0:15 0:16", 2)])
def test_averages_survive_two_kills(kills: str, num_ranks: int, runner: Runner) -> None:
    results, warnings, output = run_with_kills(runner, kills, num_ranks)
    assert_shared_averages_are_right(results)
    assert warnings == [], output


@pytest.mark.long
@pytest.mark.parametrize(("kills", "num_ranks"), [("0:15", 1), ("0:15 1:15", 2), ("0:15 own", 2)])
def test_run_returns_to_checkpoint_if_no_other_rank_has_an_average(kills: str, num_ranks: int, runner: Runner) -> None:
    results, warnings, output = run_with_kills(runner, kills, num_ranks)
    assert_shared_averages_are_right(results)
    assert (warnings, "cannot compute `" in output) == ([], True), output
    assert results == run_with_kills(runner, kills, num_ranks)[0]  # a kill happens only once


@pytest.mark.long
def test_averages_are_named_after_kill_behind_last_step(runner: Runner) -> None:
    _, warnings, output = run_with_kills(runner, "0:20")
    assert ["`copied`" in warning for warning in warnings] == [True], output
    assert "has copied" not in output
