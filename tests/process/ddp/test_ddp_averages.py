"""A killed rank gets its moving averages back from a rank that has the same, and is warned only of wrong values."""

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
def test_averages_survive_kill_and_only_own_one_is_named(num_rows: int, runner: Runner) -> None:
    """With many rows the outputs are not recorded, so the clocks and counters are in doubt too."""
    results, warnings, output = run_with_kills(runner, "0:15", num_rows=num_rows)
    assert_shared_averages_are_right(results)
    assert results[0]["own"] > 0 > results[1]["own"]
    assert warnings == ["`own`"], output
    assert "note: worker 0 has copied `copied`" in output


@pytest.mark.long
@pytest.mark.parametrize(("kills", "num_ranks"), [("0:15 1:15", 3), ("0:10 1:15", 2), ("0:15 0:16", 2)])
def test_averages_survive_two_kills(kills: str, num_ranks: int, runner: Runner) -> None:
    results, warnings, output = run_with_kills(runner, kills, num_ranks)
    assert_shared_averages_are_right(results)
    assert set(warnings) == {"`own`"}, output


@pytest.mark.long
@pytest.mark.parametrize(("kills", "num_ranks"), [("0:15 1:15", 2), ("0:20", 2)])
def test_averages_are_named_if_no_rank_can_give_them(kills: str, num_ranks: int, runner: Runner) -> None:
    _, warnings, output = run_with_kills(runner, kills, num_ranks)
    assert ["`copied`" in warning for warning in warnings] == [True] * len(kills.split()), output
    assert "has copied" not in output


@pytest.mark.long
def test_only_worker_returns_to_checkpoint_for_exact_averages(runner: Runner) -> None:
    results, warnings, output = run_with_kills(runner, "0:15", 1)
    assert_shared_averages_are_right(results)
    assert (warnings, "cannot compute `copied`" in output) == ([], True), output
