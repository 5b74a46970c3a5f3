"""Scripts on torch's own process groups end with the bits that they have under torchrun, or the run says why not."""

from __future__ import annotations

import signal

import pytest

from tests.support.ddp import snippets
from tests.support.ddp.commands import LIBRARY_SCRIPTS, Oracle, assert_finished, assert_refused, start_paceline
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.ddp.sharded import KINDS, commands, trained_steps
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner
from tests.support.released_version import Release

pytestmark = pytest.mark.timeout(400)

TORCH_GROUPS = ("--process-groups", "torch")
MIXTURES = ["fsdp2 average optimizers frozen teacher dcp", "fsdp average frozen teacher"]
KILL = "1:before_step:14"


@pytest.mark.parametrize("command", commands(KINDS, always="pipeline"))
def test_script_gets_torch_groups_and_matches_torchrun(command: str, runner: Runner, oracle: Oracle) -> None:
    ended = start_paceline(runner, command, "--json").end()
    assert_finished(ended)
    assert read_outcome(runner.cwd) == oracle(command)
    assert "which needs torch's own process groups" in ended.err
    assert "warning:" not in ended.out + ended.err, ended.out + ended.err
    assert (ended.summary["steps"], ended.summary["loss"]) == (24, pytest.approx(1.0, abs=0.3))


@pytest.mark.parametrize("command", commands([*KINDS, *MIXTURES, "fsdp2 tensor"], always=MIXTURES[0]))
def test_kill_returns_to_checkpoint_and_matches_torchrun(command: str, runner: Runner, oracle: Oracle) -> None:
    size = 4 if command.endswith(("subgroup", "fsdp2 tensor")) else 2
    ended = start_paceline(runner, command, *TORCH_GROUPS, "--checkpoint-every", "5", faults=KILL, num_ranks=size).end()
    assert_finished(ended, KILL)
    assert read_outcome(runner.cwd) == oracle(command, size)
    assert (ended.out + ended.err).count("warning:") == 1, ended.out + ended.err
    assert trained_steps(ended.directory) == [*range(1, 15), 1, *range(10, 25)]


@pytest.mark.parametrize("command", commands(KINDS, always="zero"))
def test_ctrl_c_and_resume_matches_torchrun(command: str, runner: Runner, oracle: Oracle) -> None:
    pause_points.prepare(runner, [17])
    running = start_paceline(runner, command, *TORCH_GROUPS, faults="0:before_step:17:pause")
    with pause_points.paused_at(runner, running, 17) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert stopped.code == 130, stopped.err
    ended = resume_run(runner, stopped)
    assert (ended.code, "warning:" in stopped.err + ended.out + ended.err) == (0, False), stopped.err + ended.err
    assert read_outcome(runner.cwd) == oracle(command)
    assert trained_steps(ended.directory) == [*range(1, 18), 1, *range(18, 25)]


@pytest.mark.long
@pytest.mark.parametrize("num_steps", ["1", "16"])
def test_step_limit_and_resume_matches_torchrun(num_steps: str, runner: Runner, oracle: Oracle) -> None:
    command = f"sharded_loop.py {MIXTURES[0]}"
    stopped = start_paceline(runner, command, *TORCH_GROUPS, "--steps", num_steps, "--checkpoint-every", "1").end()
    assert (stopped.code, stopped.summary["steps"]) == (0, int(num_steps)), stopped.err
    assert_refused(resume_run(runner, stopped, "--process-groups", "paceline"), "has process-groups torch")
    assert_finished(resume_run(runner, stopped, "--steps", "1000"))
    assert read_outcome(runner.cwd) == oracle(command)


@pytest.mark.slow
def test_sharded_run_of_version_0_7_resumes(
    runner: Runner, oracle: Oracle, release: Release, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = f"sharded_loop.py {MIXTURES[0]}"
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(release("0.7.0")))
        stopped = start_paceline(runner, command, *TORCH_GROUPS, "--steps", "16", "--checkpoint-every", "16").end()
    assert (stopped.code, stopped.info["versions"]["paceline"]) == (0, "0.7.0"), stopped.err
    assert_finished(resume_run(runner, stopped, "--steps", "1000"))
    assert read_outcome(runner.cwd) == oracle(command)


@pytest.mark.long
def test_ranks_skip_same_steps_if_only_one_changes_phase(runner: Runner, oracle: Oracle) -> None:
    command, faults = "sharded_loop.py fsdp2 phases", "0:before_step:12,1:before_step:22"
    ended = start_paceline(runner, command, *TORCH_GROUPS, "--checkpoint-every", "5", faults=faults).end()
    assert_finished(ended, faults)
    assert read_outcome(runner.cwd) == oracle(command)


@pytest.mark.long
@pytest.mark.parametrize("script", ["ddp_loop.py", "gan.py", *LIBRARY_SCRIPTS])
def test_ddp_script_with_kill_on_torch_groups_matches_torchrun(script: str, runner: Runner, oracle: Oracle) -> None:
    ended = start_paceline(runner, script, *TORCH_GROUPS, "--checkpoint-every", "5", faults=KILL).end()
    assert_finished(ended, KILL)
    assert "continues from the checkpoint of step" in ended.out + ended.err
    assert_close(read_outcome(runner.cwd).ranks, oracle(script).ranks)


@pytest.mark.long
def test_unsaved_state_of_one_rank_is_named_early_and_restarts_script(runner: Runner, oracle: Oracle) -> None:
    command = "sharded_loop.py fsdp2 cycle"
    ended = start_paceline(runner, command, *TORCH_GROUPS, "--checkpoint-every", "5", faults=KILL).end()
    assert_finished(ended, KILL)
    events = (ended.directory / "events.jsonl").read_text()
    assert events.index("no checkpoint can hold itertools.cycle") < events.index("SIGKILL")
    assert trained_steps(ended.directory) == [*range(1, 15), *range(1, 25)]
    assert read_outcome(runner.cwd) == oracle(command)


@pytest.mark.long
@pytest.mark.parametrize("case", snippets.WITHOUT_CHECKPOINTS)
def test_script_without_checkpoints_says_why_and_finishes(case: str, runner: Runner) -> None:
    script, reason = snippets.WITHOUT_CHECKPOINTS[case]
    ended = runner.run(script, "--workers", "2", *TORCH_GROUPS, "--hang-timeout", "3", "--checkpoint-every", "5")
    assert_finished(ended)
    assert reason in ended.out + ended.err
    assert not [*ended.directory.glob("checkpoints/step-*")]


@pytest.mark.long
def test_script_with_uneven_inputs_continues_from_checkpoint(runner: Runner) -> None:
    def run(*options: str, args: list[str]) -> CommandResult:
        script = snippets.SETUP + snippets.UNEVEN_EPOCHS
        return runner.run(script, "--workers", "2", *TORCH_GROUPS, "--checkpoint-every", "3", *options, args=args)

    def pop_weights() -> list[str]:
        paths = sorted(runner.cwd.glob("weights-*.txt"))
        weights = [path.read_text() for path in paths]
        for path in paths:
            path.unlink()
        return weights

    ended = run(args=[])
    assert (ended.code, "warning:" in ended.out + ended.err) == (0, False), ended.out + ended.err
    expected = pop_weights()
    killed = run(args=["3:4"])
    assert "continues from the checkpoint of step" in killed.out + killed.err
    assert pop_weights() == expected
    stopped = run("--steps", "6", args=[])
    assert (stopped.code, pop_weights()) == (0, []), stopped.err
    assert_finished(resume_run(runner, stopped, "--steps", "1000"))
    assert pop_weights() == expected


@pytest.mark.long
def test_script_error_ends_run_without_restart(runner: Runner) -> None:
    script = snippets.SETUP + snippets.TRAIN + "assert rank == 0, 'bad batch'\ndist.barrier()\n"
    ended = runner.run(script, "--workers", "2", *TORCH_GROUPS)
    assert_refused(ended, "bad batch")
    assert "continues" not in ended.out + ended.err


@pytest.mark.slow
def test_groups_listen_on_loopback_whatever_script_names(runner: Runner) -> None:
    ended = runner.run(snippets.LISTS_LISTENERS, "--workers", "2", *TORCH_GROUPS, "--env", "GLOO_SOCKET_IFNAME=absent0")
    assert_finished(ended)
    assert "listens on {'0100007F'}" in ended.out + ended.err


@pytest.mark.long
@pytest.mark.parametrize(
    "option", ["--workers 2 --pace local:4", "--workers 2 --scale-lr sqrt", "--hosts localhost:2 --codec int8"]
)
def test_option_for_gradients_is_refused(option: str, runner: Runner) -> None:
    ended = runner.run(snippets.NEED_TORCH_GROUPS["send"][0], *option.split())
    assert_refused(ended, f"{' '.join(option.split()[-2:])} does not work with torch's process groups")


def test_fix_for_refused_auto_removes_it(runner: Runner) -> None:
    runner.write("train.py", "import torch.distributed as dist\ndist.init_process_group('gloo')\n")
    ended = runner.paceline("run", "--process-groups", "torch", "--auto", "train.py")
    assert "fix:   paceline run --process-groups torch train.py\n" in ended.err
