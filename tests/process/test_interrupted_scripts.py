"""A script that is stopped or killed has the results of the script that was not, or a warning names what differs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.generated_scripts import (
    DATA,
    PATTERNS,
    SHARDS,
    WEIGHTS,
    Case,
    names_in_warnings,
    parse_result,
)
from tests.support.processes.runner import CommandResult, Runner

SEEDS = range(int(os.environ.get("HABIT_SCRIPTS", 3)))
# Options -> what a habit may depend on, and still have one right result (after a resume, after a kill).
PACES = {
    "--workers 1": (WEIGHTS, WEIGHTS),
    "--workers 2": (WEIGHTS, SHARDS),
    "--workers 2 --pace local:2": (WEIGHTS, SHARDS),
    "--workers 2 --pace async": (DATA, DATA),
    "--workers 2 --pace bounded:1": (DATA, DATA),
    "--workers 2 --pace quorum:2": (DATA, DATA),
    "--workers 2 --batches-per-step 2": (DATA, DATA),
}


def cases() -> list[Any]:
    """Every CI run has one script at ``sync``; the others take turns."""
    return [
        pytest.param(
            options,
            100 * index + seed,
            # A habit may set the rate by the worker's own count of batches, which differs if workers claim them.
            marks=[pytest.mark.long if seed or index != 1 else pytest.mark.slow]
            + [pytest.mark.replicas_may_differ] * ("--batches-per-step" in options),
        )
        for index, options in enumerate(PACES)
        for seed in SEEDS
    ]


def warning_text(ended: CommandResult) -> str:
    return "\n".join(event["text"] for event in ended.events if event.get("kind") == "alarm")


def run_with_and_without_fault(
    directory: Path, case: Case, options: str, fault: str
) -> tuple[dict[str, Any], dict[str, Any], str]:
    """Returns the result with the fault, the result without, and the warnings."""
    results = []
    for kind in ("", fault):
        (here := directory / (kind or "undisturbed")).mkdir()
        runner = Runner(here)
        running = runner.start_run(
            case.script, *options.split(), "--check-first-step", "off", args=case.arguments(kind)
        )
        runner.write("launcher", str(running.pid))
        ended = running.end()
        if kind == "stop" and "RESULT" not in ended.log(0):
            ended = runner.paceline("resume", "--json")
        if "--batches-per-step" in options and "had different learning rates" in ended.err:
            pytest.skip("a habit sets the rate by the worker's own count, so the run is rightly refused")
        assert ended.code == 0, ended.err
        results.append(parse_result(ended.log(0)))
    if not (here / "struck").exists():
        pytest.skip("the other worker has trained on all batches before the fault")
    return results[1], results[0], warning_text(ended)


@pytest.mark.parametrize(("options", "seed"), cases())
def test_resumed_script_matches_uninterrupted_run(options: str, seed: int, tmp_path: Path) -> None:
    case = Case.from_seed(seed, int(options.split()[1]))
    result, oracle, warnings = run_with_and_without_fault(tmp_path, case, options, "stop")
    if PACES[options][0] == WEIGHTS:
        assert (result, names_in_warnings(warnings)) == (oracle, set()), case
    named = names_in_warnings(warnings)
    assert not [name for name in case.differing(result, oracle, DATA) if not PATTERNS[name].names & named], case


@pytest.mark.parametrize(("options", "seed"), cases())
def test_differences_after_kill_are_reported(options: str, seed: int, tmp_path: Path) -> None:
    case = Case.from_seed(seed + 50, int(options.split()[1]))
    result, oracle, warnings = run_with_and_without_fault(tmp_path, case, options, "kill")
    named, most = names_in_warnings(warnings), PACES[options][1]
    assert not [name for name in case.differing(result, oracle, most) if not PATTERNS[name].names & named], case
    if most > DATA:  # the replacement replays the very batches that it had trained on
        assert not case.differing(result, oracle, SHARDS), case
    if most == WEIGHTS:
        assert result["weights"] == oracle["weights"], case
