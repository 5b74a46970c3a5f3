"""A script that is written for plain ``python``, with one process or ``mp.spawn``, ends as it does there."""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import closing
from functools import cache

import pytest

from tests.support.ddp import snippets
from tests.support.ddp.commands import assert_matches_torchrun, assert_refused, copy_script, start_paceline
from tests.support.ddp.outcomes import Outcome, read_outcome
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner
from tests.support.released_version import Release

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]

Python = Callable[[str], Outcome]
NUM_RANKS = {"plain_loop.py": 1, "spawned_loop.py": 2}
SPAWN = """\
import os, sys, torch, torch.multiprocessing as mp

def work(rank, *args):
    open(f"rank-{{rank}}", "a").write("x")
    for tensor in args:
        tensor += 1
    sys.exit()

if __name__ == "__main__":
    {}
"""
PROCESSES = """\
import torch.distributed as dist, torch.multiprocessing as mp

def setup(rank):
    dist.init_process_group("gloo", "file://store", rank=rank, world_size=2)

def train(rank):
    setup(rank)

def prepare(rank):
    open(f"prepared-{{rank}}", "w")

if __name__ == "__main__":
    processes = [mp.get_context("{}").Process(target={}, args=[rank]) for rank in range(2)]
    [process.start() for process in processes]
    [process.join() for process in processes]
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Python:
    @cache
    def run(command: str) -> Outcome:
        directory = tmp_path_factory.mktemp("python")
        copy_script(directory, command)
        with closing(Runner(directory)) as runner:
            ended = runner.python(*command.split(), GLOO_SOCKET_IFNAME="lo")
        assert ended.code == 0, ended.err
        return read_outcome(directory)

    return run


@pytest.mark.parametrize(
    ("script", "faults"),
    [
        ("plain_loop.py", "0:before_step:1,0:before_step:20,0:evaluation:36"),
        ("spawned_loop.py", "1:before_step:17,0:before_step:30,0:after_spawn:0"),
    ],
)
def test_kills_match_python(script: str, faults: str, runner: Runner, python: Python) -> None:
    ended = start_paceline(runner, script, faults=faults, num_ranks=NUM_RANKS[script]).end()
    assert_matches_torchrun(ended, python(script), faults)


@pytest.mark.parametrize(
    ("script", "number"),
    [("plain_loop.py", signal.SIGINT), ("plain_loop.py", signal.SIGTERM), ("spawned_loop.py", signal.SIGINT)],
)
def test_stop_and_resume_matches_python(script: str, number: int, runner: Runner, python: Python) -> None:
    pause_points.prepare(runner, [17])
    faults = "0:before_step:17:pause"
    running = start_paceline(runner, script, faults=faults, num_ranks=NUM_RANKS[script])
    with pause_points.paused_at(runner, running, 17) as events:
        running.signal(number)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert "Continue with: paceline resume" in stopped.err
    assert_matches_torchrun(resume_run(runner, stopped), python(script), faults)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("script", NUM_RANKS)
def test_run_of_version_0_4_resumes_and_matches_python(
    script: str, release: Release, runner: Runner, python: Python
) -> None:
    copy_script(runner.cwd, script)
    pause_points.prepare(runner, [17])
    faults = "0:before_step:17:pause"
    variables = {"FAULTS": faults, "PYTHONPATH": str(release("0.4.0"))}
    running = runner.start_run(script, "--workers", str(NUM_RANKS[script]), **variables)
    with pause_points.paused_at(runner, running, 17) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert stopped.code == 130, stopped.err
    assert stopped.info["versions"]["paceline"] == "0.3.0"  # as 0.4.0 calls itself
    assert_matches_torchrun(resume_run(runner, stopped), python(script), faults)


def test_check_passes_plain_script(runner: Runner) -> None:
    copy_script(runner.cwd, "plain_loop.py")
    ended = runner.paceline("check", "--workers", "1", "plain_loop.py")
    assert ended.code == 0, ended.out + ended.err


def test_plain_script_gets_torchrun_variables(runner: Runner) -> None:
    ended = runner.run("import os; open('rank-{RANK}-of-{WORLD_SIZE}'.format_map(os.environ), 'w')")
    assert ended.code == 0, ended.err
    assert {path.name for path in runner.cwd.glob("rank-*")} == {"rank-0-of-2", "rank-1-of-2"}


def test_plain_script_with_closure_is_warned_that_it_is_not_saved(runner: Runner) -> None:
    script = "import torch\nw = torch.nn.Parameter(torch.ones(1))\n"
    ended = runner.run(script + "torch.optim.LBFGS([w]).step(lambda: w.sum().backward() or 1.0)", "--workers", "1")
    assert (ended.code, "is not saved" in ended.err) == (0, True), ended.err


def test_plain_script_without_optimizer_is_warned_that_it_is_not_saved(runner: Runner) -> None:
    script = "import torch\nw = torch.nn.Parameter(torch.ones(1))\n"
    ended = runner.run(script + "for _ in range(50): w.sum().backward(); w.data -= w.grad", "--workers", "1")
    assert (ended.code, ended.err.count("warning:"), "steps no torch.optim.Optimizer" in ended.err) == (0, 1, True), (
        ended.err
    )


def test_workers_follow_nprocs_unless_given(runner: Runner) -> None:
    script = SPAWN.format("mp.spawn(work, nprocs=3); mp.spawn(work, nprocs=3)")
    assert_refused(runner.run(script, "--workers", "2"), "nprocs=3", fix="--workers 3")
    ended = runner.run(script)
    assert (ended.code, "starts again" in ended.err, "warning:" in ended.err) == (0, True, False), ended.err
    assert [path.read_text() for path in runner.cwd.glob("rank-*")] == ["xx"] * 3


def test_spawn_that_imports_do_not_show_is_followed(runner: Runner) -> None:
    ended = runner.run(SPAWN.format("getattr(mp, 'spawn')(work, nprocs=2)"))
    assert ended.code == 0, ended.err
    assert [path.read_text() for path in runner.cwd.glob("rank-*")] == ["x"] * 2


def test_script_without_spawn_call_runs_in_all_workers(runner: Runner) -> None:
    ended = runner.run(snippets.SETUP + snippets.TRAIN + "if not dist.is_initialized(): torch.multiprocessing.spawn()")
    assert (ended.code, ended.summary["steps"]) == (0, 4), ended.err


@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [("join=False", "join=False"), ("args=[mp.SimpleQueue()]", "SimpleQueue"), ("args=[torch.ones(1)]", "changes")],
)
def test_spawn_that_needs_real_children_is_refused(arguments: str, pattern: str, runner: Runner) -> None:
    assert_refused(runner.run(SPAWN.format(f"mp.spawn(work, nprocs=2, {arguments})")), pattern, fix="python train.py")


@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_ranks_of_mp_process_are_refused_by_name(method: str, runner: Runner) -> None:
    assert_refused(runner.run(PROCESSES.format(method, "train")), r"mp\.Process", fix="python train.py")


def test_mp_process_that_is_no_rank_runs(runner: Runner) -> None:
    ended = runner.run(PROCESSES.format("fork", "prepare"))
    assert (ended.code, len([*runner.cwd.glob("prepared-*")])) == (0, 2), ended.err
