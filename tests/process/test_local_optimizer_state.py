"""With local steps, the optimizer's state survives the death of the only worker. If it is lost, a warning says so."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.processes.mean_teacher import NUM_STEPS, train
from tests.support.processes.runner import Runner

long = partial(pytest.param, marks=pytest.mark.long)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "pace", "faults"),
    [
        ("plain", "local:4", "kill-0-14"),
        pytest.param("wrapped", "local:4", "kill-0-6 kill-0-14", marks=pytest.mark.slow),
        long("wrapped", "local:3", "late-0-8 kill-0-9"),
        long("wrapped", "local:4", "stop-0-9 kill-0-11"),
        long("wrapped", "local:4", "stop-0-11 kill-0-13"),
        long("plain", "local:4", "stop-0-9 kill-0-11"),
        long("plain", "local:4", "stop-0-9 kill-0-14"),
        long("wrapped", "overlap:4", "kill-0-6 late-0-16"),
        long("plain", "overlap:4", "kill-0-6 late-0-16"),
        long("wrapped", "async:4", "kill-0-6 kill-0-14"),
        long("wrapped", "async:4", "stop-0-9 kill-0-11"),
    ],
)
def test_optimizer_of_only_worker_survives_kill(kind: str, pace: str, faults: str, runner: Runner) -> None:
    run = partial(train, runner, f"--pace {pace}", kind=kind, update="never")
    outcome = run(faults.split())
    assert outcome.results[0]["adam"][0] == NUM_STEPS
    assert not [text for text in outcome.warnings if "optimizer" in text]
    assert outcome.ended.summary["samples"] <= 2 * NUM_STEPS
    if pace.startswith("local"):  # at overlap, a kill loses the last period's unsent changes
        assert outcome.results == run().results


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_workers", "options", "faults"),
    [
        (2, "", "kill-0-10 kill-1-10"),
        long(2, "--hosts localhost:2 --interface 127.0.0.1", "kill-0-10 kill-1-10"),
        long(1, "--save-variables 0", "kill-0-10"),
    ],
)
def test_lost_optimizer_state_is_named(num_workers: int, options: str, faults: str, runner: Runner) -> None:
    outcome = train(runner, f"--pace local:4 {options}", faults.split(), num_workers=num_workers, update="never")
    (text,) = (text for text in outcome.warnings if "optimizer" in text)
    assert "the state of the optimizer Adam is lost, and starts over" in text


@pytest.mark.long
def test_optimizer_state_of_peer_causes_no_warning(runner: Runner) -> None:
    outcome = train(runner, "--pace local:4", ["kill-1-10"], num_workers=2, update="never")
    assert not outcome.warnings
    assert outcome.ended.summary["samples"] == 4 * NUM_STEPS
