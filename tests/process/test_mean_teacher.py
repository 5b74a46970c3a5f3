"""Frozen parameters that the script changes survive kills and resumes, and unchanged ones are not copied."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.processes.mean_teacher import NUM_STEPS, Outcome, train
from tests.support.processes.runner import Runner

long = partial(pytest.param, marks=pytest.mark.long)
HOSTS = "--hosts localhost:2 --interface 127.0.0.1"


def teacher_warnings(outcome: Outcome) -> list[str]:
    return [text for text in outcome.warnings if "frozen parameters that the script changes" in text]


def assert_new_processes_begin_with_known_teacher(outcome: Outcome, *, at_least: int) -> None:
    """A process's first teacher must be one that another process had after the same step."""
    firsts = [each for each in {step["pid"]: step for step in reversed(outcome.steps)}.values() if each["step"]]
    assert len(firsts) >= at_least
    for first in firsts:
        assert first["before"] in [each["after"] for each in outcome.steps if each["step"] == first["step"] - 1]
    assert not teacher_warnings(outcome)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "update", "faults"),
    [
        ("", "data", "stop-0-2 stop-0-12"),
        long("", "load", "stop-0-12"),
        long("", "requires_grad", "stop-0-12"),
        long("", "data", "stop-0-7 stop-0-8"),
        long("", "epoch", "stop-0-7 stop-0-12"),
        long("--pace local:4", "data", "stop-0-9"),
        long("--pace overlap:4", "data", "stop-0-9"),
        long("--save-variables 0", "data", "stop-0-12"),
        long(HOSTS, "data", "stop-0-12"),
    ],
)
def test_teacher_is_bit_exact_after_resume(options: str, update: str, faults: str, runner: Runner) -> None:
    run = partial(train, runner, options, num_workers=2, update=update)
    resumed = run(faults.split())
    assert resumed.results == run().results
    assert not resumed.warnings
    sizes = resumed.checkpoint_file_sizes
    assert sum(sizes.values()) < 1.5 * sizes["model.safetensors"], "the unchanged base is saved twice"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "faults"),
    [("", "kill-1-11"), long("", "kill-1-3 stop-0-12 kill-0-14"), long(HOSTS, "kill-1-11 kill-0-19")],
)
@pytest.mark.replicas_may_differ  # a worker without a batch misses the update of its teacher
def test_replacement_copies_teacher_of_peer(options: str, faults: str, runner: Runner) -> None:
    outcome = train(runner, options, faults.split(), num_workers=2)
    assert_new_processes_begin_with_known_teacher(outcome, at_least=1)


@pytest.mark.long
@pytest.mark.replicas_may_differ  # a worker without a batch misses the update of its teacher
def test_added_worker_gets_teacher(runner: Runner) -> None:
    outcome = train(runner, "", ["stop-0-9"], resume_options="--workers 2")
    assert_new_processes_begin_with_known_teacher(outcome, at_least=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_workers", "options", "update", "faults"),
    [
        (1, "", "data", "late-0-8 kill-0-16"),
        long(1, "", "epoch", "kill-0-11 late-0-16"),
        long(1, "", "data", "stop-0-10 kill-0-11"),
        long(1, "--pace local:4", "data", "kill-0-10"),
        long(2, "", "data", "kill-0-8 kill-1-8"),
        long(2, HOSTS, "data", "kill-0-8 kill-1-8"),
    ],
)
@pytest.mark.replicas_may_differ  # a worker without a batch misses the update of its teacher
def test_teacher_is_restored_from_snapshot_without_peer(
    num_workers: int, options: str, update: str, faults: str, runner: Runner
) -> None:
    outcome = train(runner, options, faults.split(), num_workers=num_workers, update=update)
    assert not teacher_warnings(outcome)
    if num_workers == 1:
        assert outcome.results == train(runner, options, update=update).results
    else:
        assert_new_processes_begin_with_known_teacher(outcome, at_least=2)


@pytest.mark.long
def test_teacher_that_replay_has_updated_is_named(runner: Runner) -> None:
    outcome = train(runner, "", ["kill-0-13"])
    assert outcome.results[0]["teacher"][0] == NUM_STEPS
    is_exact = outcome.results == train(runner, "").results  # if a snapshot has fallen on step 13
    assert len(teacher_warnings(outcome)) == (not is_exact)
    assert all("teacher.weight" in text and "base" not in text for text in teacher_warnings(outcome))


@pytest.mark.long
@pytest.mark.parametrize(("update", "num_warnings"), [("data", 1), ("never", 0)])
def test_teacher_without_snapshot_is_named(update: str, num_warnings: int, runner: Runner) -> None:
    outcome = train(runner, "--save-variables 0", ["kill-0-3"], update=update)
    assert ["they start over" in text for text in outcome.warnings] == [True] * num_warnings


@pytest.mark.long
def test_teacher_of_unchanged_script_is_bit_exact_after_resume(runner: Runner) -> None:
    assert train(runner, "", ["stop-0-12"], kind="plain").results == train(runner, "", kind="plain").results
