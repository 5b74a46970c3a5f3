"""An unchanged script that is stopped and resumed ends as it does under torchrun, undisturbed."""

from __future__ import annotations

import shutil
import signal

import pytest

from tests.support.ddp.commands import LIBRARY_SCRIPTS, TORCH_SCRIPTS, Oracle, assert_matches_torchrun, start_paceline
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner, await_death, open_pids

pytestmark = pytest.mark.timeout(400)

SCRIPTS = [*TORCH_SCRIPTS, *LIBRARY_SCRIPTS]


def kill_launcher(runner: Runner, script: str, *, checkpoint_step: int, kill_step: int) -> CommandResult:
    pause_points.prepare(runner, [kill_step])
    faults = f"0:before_step:{kill_step}:pause"
    running = start_paceline(runner, script, "--checkpoint-every", str(checkpoint_step), faults=faults)
    with pause_points.paused_at(runner, running, kill_step) as events:
        events.wait_for_output(" saved in ")
        descendants = open_pids(running.descendant_pids())
        running.signal(signal.SIGKILL)
        await_death(descendants)
    return running.end()


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [script if script == "ddp_loop.py" else pytest.param(script, marks=pytest.mark.long) for script in SCRIPTS],
)
def test_ctrl_c_and_resume_matches_torchrun(script: str, runner: Runner, oracle: Oracle) -> None:
    pause_points.prepare(runner, [17])
    faults = "0:before_step:17:pause"
    running = start_paceline(runner, script, faults=faults)
    with pause_points.paused_at(runner, running, 17) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert stopped.code == 130, stopped.err
    assert f"Stopped. Continue with: paceline resume {stopped.directory.name}" in stopped.err
    assert "warning:" not in stopped.out + stopped.err
    assert_matches_torchrun(resume_run(runner, stopped), oracle(script), faults)


@pytest.mark.parametrize(
    "pace", [pytest.param("sync", marks=pytest.mark.slow), pytest.param("local:4", marks=pytest.mark.long)]
)
def test_checkpoint_of_stop_holds_history_of_killed_rank(pace: str, runner: Runner, oracle: Oracle) -> None:
    pause_points.prepare(runner, [18])
    faults = "0:before_step:18:pause,0:before_step:18"
    running = start_paceline(runner, "ddp_loop.py", "--pace", pace, faults=faults)
    with pause_points.paused_at(runner, running, 18) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert f"Continue with: paceline resume {stopped.directory.name}" in stopped.err
    shutil.rmtree(stopped.directory / "variables")  # as on a standby
    resumed = resume_run(runner, stopped)
    assert (resumed.code, resumed.summary["steps"]) == (0, 48), resumed.err
    assert ("lacks the state of worker 0" in stopped.err) == (pace != "sync")
    if pace == "sync":
        assert_matches_torchrun(resumed, oracle("ddp_loop.py"), faults)


@pytest.mark.long
@pytest.mark.parametrize("num_steps", [17, 24], ids=["within_epoch", "before_evaluation"])
@pytest.mark.parametrize("script", SCRIPTS)
def test_step_limit_and_resume_matches_torchrun(script: str, num_steps: int, runner: Runner, oracle: Oracle) -> None:
    stopped = start_paceline(runner, script, "--steps", str(num_steps), "--checkpoint-every", str(num_steps)).end()
    assert stopped.code == 0, stopped.err
    assert stopped.summary["steps"] == num_steps
    assert "warning:" not in stopped.out + stopped.err
    assert_matches_torchrun(resume_run(runner, stopped, "--steps", "1000"), oracle(script))


@pytest.mark.long
@pytest.mark.parametrize("script", SCRIPTS)
def test_killed_launcher_and_resume_matches_torchrun(script: str, runner: Runner, oracle: Oracle) -> None:
    killed = kill_launcher(runner, script, checkpoint_step=19, kill_step=22)
    assert_matches_torchrun(resume_run(runner, killed), oracle(script), "0:before_step:22:pause")


@pytest.mark.long
@pytest.mark.parametrize("script", ["ddp_loop.py", "trainer.py"])
def test_resume_matches_torchrun_when_script_has_newer_snapshot(script: str, runner: Runner, oracle: Oracle) -> None:
    """Both scripts save after step 24, and would load that at their start."""
    ended = resume_run(runner, kill_launcher(runner, script, checkpoint_step=19, kill_step=27))
    assert ended.code == 0, ended.err
    outcome, expected = read_outcome(runner.cwd), oracle(script)
    assert_close(outcome.ranks, expected.ranks)
    assert outcome.names == expected.names


@pytest.mark.long
def test_resumed_script_sees_file_copied_again_since_start(runner: Runner) -> None:
    runner.write("settings.json", "[1]")
    stopped = start_paceline(runner, "codebook.py", "--steps", "25", "--checkpoint-every", "25").end()
    runner.write("settings.json", "[1]")
    resumed = resume_run(runner, stopped, "--steps", "1000")
    assert resumed.code == 0, resumed.err
    assert [result["settings"] for result in read_outcome(runner.cwd).ranks] == [[1], [1]]


# Its batches have unseeded noise, and it writes a log beside its data.
READS_ROWS = """
import os, numpy, torch

rows = torch.arange(200.0).view(50, 4) + int(os.environ.get("SHIFT", 0))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
for epoch in range(9):
    for batch in {batches}:
        optimizer.zero_grad()
        model(batch + torch.tensor(numpy.random.default_rng().random(4)).float()).mean().backward()
        optimizer.step()
        print(epoch, file=open("log.txt", "a"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "batches", ["torch.utils.data.DataLoader(rows, 10)", pytest.param("rows.split(10)", marks=pytest.mark.long)]
)
def test_changed_data_is_refused_until_it_is_allowed_once(batches: str, runner: Runner) -> None:
    def resume(num_steps: int, shift: int, *options: str) -> CommandResult:
        return runner.python("-m", "paceline", "resume", "--steps", str(num_steps), *options, SHIFT=str(shift))

    assert runner.run(READS_ROWS.format(batches=batches), "--steps", "7", "--checkpoint-every", "7").code == 0
    refused = resume(14, 50)
    assert (refused.code, "the data is not that of the checkpoint" in refused.error) == (3, True), refused.err
    assert "paceline resume --allow-changes" in refused.error
    assert resume(14, 50, "--allow-changes").code == 0
    later = resume(21, 50)
    assert (later.code, "warning" in later.out + later.err) == (0, False), later.err
