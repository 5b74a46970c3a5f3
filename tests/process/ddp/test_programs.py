"""Programs that use real libraries end as they do without paceline, also after a resume and a kill.

One worker is compared with ``python``, two with torchrun. CI runs one case of each program, ``make programs`` all.
"""

from __future__ import annotations

import signal

import pytest

from tests.support.ddp.commands import (
    ISOLATED_PROGRAMS,
    PROGRAMS,
    RARE_PROGRAMS,
    Oracle,
    assert_finished,
    assert_matches_torchrun,
    assert_refused,
    installed_version,
    start_paceline,
)
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.paths import ROOT
from tests.support.processes import pause_points
from tests.support.processes.runner import Runner, RunningCommand

pytestmark = pytest.mark.timeout(600)

STOP_STEP, KILL_STEP = 12, 21
FAULTS = ("undisturbed", "resume", "kill", "resume_and_kill")
# The number of workers in CI. litgpt shards its model among several devices, which paceline refuses.
NUM_WORKERS_IN_CI = dict.fromkeys(PROGRAMS, 1) | dict.fromkeys(("lightning_metrics.py", "ignite_engines.py"), 2)
CASES = [
    pytest.param(
        program,
        num_workers,
        fault,
        marks=pytest.mark.slow if (num_workers, fault) == (in_ci, "resume_and_kill") else pytest.mark.long,
    )
    for program, in_ci in NUM_WORKERS_IN_CI.items()
    for num_workers in ((1,) if program == "litgpt_lora.py" else (1, 2))
    for fault in FAULTS
]


def train(runner: Runner, program: str, num_workers: int, fault: str, *options: str) -> tuple[str, str, RunningCommand]:
    """Returns the faults, the output up to the stop, and the command that trains to the end."""
    stop = [f"0:backward:{STOP_STEP}:pause"] * ("resume" in fault)
    faults = ",".join(stop + [f"{num_workers - 1}:backward:{KILL_STEP}"] * ("kill" in fault))
    pause_points.prepare(runner, [STOP_STEP])
    running = start_paceline(runner, program, *options, faults=faults, num_ranks=num_workers)
    if not stop:
        return faults, "", running
    with pause_points.paused_at(runner, running, STOP_STEP) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert stopped.code == 130, stopped.err
    resumed = runner.start("-m", "paceline", "resume", "--json", FAULTS=faults, HF_HUB_OFFLINE="1")
    return faults, stopped.out + stopped.err, resumed


@pytest.mark.parametrize(("program", "num_workers", "fault"), CASES)
def test_program_ends_as_without_paceline(
    program: str, num_workers: int, fault: str, runner: Runner, oracle: Oracle
) -> None:
    faults, output, running = train(runner, program, num_workers, fault)
    assert "warning:" not in output, output
    assert_matches_torchrun(running.end(), oracle(program, 0 if num_workers == 1 else num_workers), faults)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["undisturbed", "resume_and_kill"])
def test_qlora_ends_as_under_torchrun(fault: str, runner: Runner, oracle: Oracle) -> None:
    faults, output, running = train(runner, "trainer_qlora.py", 2, fault)
    assert_finished(ended := running.end(), faults)
    assert "warning:" not in output + ended.err, output + ended.err
    assert_close(read_outcome(runner.cwd), oracle("trainer_qlora.py"), tolerance=1e-5)  # bitsandbytes has no float64


@pytest.mark.long
@pytest.mark.parametrize("fault", ["undisturbed", "resume_and_kill"])
def test_torchtune_continues_from_checkpoints(fault: str, runner: Runner, oracle: Oracle) -> None:
    options = ("--process-groups", "torch") * (fault != "undisturbed")
    faults, _, running = train(runner, "torchtune_recipe.py", 2, fault, *options)
    assert_finished(ended := running.end(), faults)
    assert read_outcome(runner.cwd) == oracle("torchtune_recipe.py")
    assert ("continues from the checkpoint" in ended.err, ended.summary["loss"]) == (bool(faults), None), ended.err


@pytest.mark.long
@pytest.mark.parametrize("fault", ["undisturbed", "kill"])
def test_fastai_falls_back_and_ends_as_under_torchrun(fault: str, runner: Runner, oracle: Oracle) -> None:
    faults, _, running = train(runner, "fastai_learner.py", 2, fault)
    assert_finished(ended := running.end(), faults)
    assert "needs torch's own process groups" in ended.err
    assert read_outcome(runner.cwd) == oracle("fastai_learner.py")


@pytest.mark.long
@pytest.mark.parametrize("fault", ["undisturbed", "resume_and_kill"])
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("program", ISOLATED_PROGRAMS)
def test_saved_models_are_as_without_paceline(
    program: str, num_workers: int, fault: str, runner: Runner, oracle: Oracle
) -> None:
    faults, output, running = train(runner, program, num_workers, fault)
    assert_finished(ended := running.end(), faults)
    expected = oracle(program, 0 if num_workers == 1 else num_workers)
    assert_close(read_outcome(runner.cwd), expected, tolerance=1e-3)  # Ultralytics saves float16
    assert "may differ" not in output + ended.err, output + ended.err


@pytest.mark.long
def test_fastai_stops_and_says_that_it_has_no_checkpoint(runner: Runner) -> None:
    _, output, running = train(runner, "fastai_learner.py", 2, "resume", "--process-groups", "torch")
    assert "no checkpoint is saved" in output
    assert_refused(running.end(), "no checkpoint")


@pytest.mark.parametrize(
    "programs",
    [
        pytest.param(PROGRAMS, marks=pytest.mark.slow),
        pytest.param(RARE_PROGRAMS, marks=pytest.mark.long),
        *(pytest.param({name: names}, marks=pytest.mark.long, id=name) for name, names in ISOLATED_PROGRAMS.items()),
    ],
)
def test_manual_lists_tested_versions(programs: dict[str, list[str]]) -> None:
    manual = (ROOT / "docs/compatibility.md").read_text()
    for name in {name for names in programs.values() for name in names}:
        assert f"{name} {'.'.join(installed_version(name).split('.')[:2])}" in manual.lower()
