"""Any process of a run may be killed at any moment: another takes a worker's place and training goes on, or the run
ends with a sentence; and nobody is left behind."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.processes import kills
from tests.support.processes.runner import CommandResult, Runner, await_death, open_pids

# Dies in a state that is told on its command line. Worker 1 has fewer batches than worker 0 in every epoch.
DYING = """
import ctypes
import json
import os
import signal
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

state, victims, once = sys.argv[1], sys.argv[2].split(","), sys.argv[3:] == ["once"]


def first_time():
    # Nobody has died of this yet, or all are to.
    if once:
        try:
            os.close(os.open(f"died-{rank}", os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return False
    return True


def kill(pid):
    if first_time():
        os.kill(pid, signal.SIGKILL)


def die():
    kill(os.getpid())


def pid_of(role, rank):
    # Known once all processes exist; that was long ago or will be at once.
    while True:
        info = json.loads((run.directory / "run.json").read_text())
        if info["status"] == "running":
            return next(p["pid"] for p in info["processes"] if (p["role"], p["rank"]) == (role, rank))


rank = paceline.core.process.process_context.current_context.rank  # there is no run to ask yet
mine = str(rank) in victims
if mine and state == "before init":
    die()
run = paceline.init()
model = nn.Sequential(nn.Linear(5, 30), nn.Linear(30, 1))
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(TensorDataset(torch.randn(52, 5), torch.randn(52, 1)), batch_size=4)
if mine and state == "before wrap":
    die()
if state == "waiting in wrap" and run.is_main:
    kill(pid_of("worker", 1))
model, optimizer = run.wrap(model, optimizer)
if mine and state == "between wraps":
    die()
loader = run.wrap(loader)
if mine and state == "in backward":
    model[1].weight.register_hook(lambda gradient: die() if run.step == 3 else None)
if mine and state == "in a step's hook":
    optimizer.register_step_post_hook(lambda *_: die() if run.step == 3 else None)
print("training", flush=True)
for epoch in range(2):
    for batch, (x, y) in enumerate(loader):
        loss = (model(x) - y).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        if epoch == 1 and batch == 2:
            match state:
                case "in a pass" if mine:
                    die()
                case "segfault" if mine:
                    ctypes.string_at(0)
                case "others stuck" if mine:
                    die()
                case "others stuck":
                    print("stuck", flush=True)
                    while True:
                        pass
                case "server" if not os.system("mkdir killer 2>/dev/null"):  # with leases, worker 0 may not get here
                    kill(pid_of("server", 1))
                case "zygote" if run.is_main:
                    os.kill(os.getppid(), signal.SIGKILL)
        if state == "parked" and run.is_main and batch == 6:
            # Worker 1 has come to the end of its pass, or is about to, and waits there.
            kill(pid_of("worker", 1))
        optimizer.step()
if mine and state == "after training":
    die()
print("the end")
"""

STATES = [
    "before init",
    "before wrap",
    "waiting in wrap",
    "between wraps",
    "in a pass",
    "in backward",
    "in a step's hook",
    "parked",
    "after training",
]


def assert_death_reported(ended: CommandResult, role: str, rank: int, how: str, code: int = 5) -> None:
    """The run has failed, says in all places that this process was lost, and where its log is."""
    what = f"{role} {rank} (pid {ended.pid(role, rank)}) {how}"
    assert ended.code == code, ended.err
    assert f"error: {what}\n" in ended.err
    assert f"logs/{role}-{rank}.log" in ended.error
    assert "Traceback" not in ended.err
    assert ended.json_output["error"] == what
    assert (ended.json_output["status"], ended.json_output["exit_code"]) == ("failed", code)
    assert (ended.summary["status"], ended.summary["exit_code"]) == ("failed", code)
    assert (ended.info["status"], ended.info["exit_code"]) == ("failed", code)
    assert ("died", role, rank) in [(e.get("kind"), e.get("role"), e.get("rank")) for e in ended.events]
    await_death(open_pids(process["pid"] for process in ended.info["processes"]))


LONG = pytest.mark.long
SAME_SENTENCE = ["in backward", "before init", "waiting in wrap", "parked", "after training"]


@LONG
@pytest.mark.parametrize("state", SAME_SENTENCE)
def test_worker_killed_in_any_state_fails_run_with_message(state: str, runner: Runner) -> None:
    """Where none may take its place."""
    ended = runner.run(DYING, "--restarts", "0", args=[state, "1"])
    assert_death_reported(ended, "worker", 1, "was killed by SIGKILL")


@LONG  # test_kills.py and test_sums.py have the same at some moments
@pytest.mark.parametrize("state", STATES)
def test_worker_killed_in_any_state_is_replaced(state: str, runner: Runner) -> None:
    ended = runner.run(DYING, args=[state, "1", "once"])
    assert ended.code == 0, ended.err
    died = [event for event in ended.events if event.get("kind") == "died"]
    assert [event["rank"] for event in died] == [1]
    assert died[0]["text"].endswith("was killed by SIGKILL; another takes its place")
    assert died[0]["text"] in ended.err
    assert (ended.summary["status"], ended.summary["epochs"]) == ("done", 2)
    assert ended.log(1).splitlines()[-1] == "the end"
    assert ended.log(0).splitlines()[-1] == "the end"


@pytest.mark.slow
def test_repeatedly_dying_worker_ends_run(runner: Runner) -> None:
    ended = runner.run(DYING, "--restarts", "2", args=["between wraps", "1"])
    died = [event["text"] for event in ended.events if event.get("kind") == "died"]
    assert len(died) == 3
    last = max(int(re.search(r"pid (\d+)", text)[1]) for text in died)  # type: ignore[index]
    assert ended.code == 5
    assert f"error: worker 1 (pid {last}) was killed by SIGKILL\n" in ended.err
    assert "3 times in a row, without a step in between" in ended.err


@pytest.mark.long
def test_survivors_continue_without_unreplaced_worker(runner: Runner) -> None:
    options = ["--workers", "3", "--restarts", "0", "--min-workers", "2", "--assign", "lease"]
    ended = runner.run(DYING, *options, args=["in a pass", "1"])
    assert ended.code == 0, ended.err
    (died,) = [event for event in ended.events if event.get("kind") == "died"]
    assert died["text"].endswith("was killed by SIGKILL; the other 2 go on without it")
    assert (ended.summary["status"], ended.summary["epochs"]) == ("done", 2)
    await_death(open_pids(process["pid"] for process in ended.info["processes"]))


@LONG
def test_run_ends_below_min_workers(runner: Runner) -> None:
    options = ["--workers", "3", "--restarts", "0", "--min-workers", "2"]
    ended = runner.run(DYING, *options, args=["in a pass", "1,2"])
    assert ended.code == 5
    assert "was killed by SIGKILL" in ended.error


@LONG
@pytest.mark.parametrize(("state", "servers"), [("between wraps", "0"), ("in a pass", "1")])
def test_killed_worker_0_is_reported(state: str, servers: str, runner: Runner) -> None:
    ended = runner.run(DYING, "--restarts", "0", "--servers", servers, args=[state, "0"])
    assert_death_reported(ended, "worker", 0, "was killed by SIGKILL")


@pytest.mark.slow
def test_killed_server_is_reported(runner: Runner) -> None:
    ended = runner.run(DYING, "--restarts", "0", "--servers", "2", args=["server", ""])
    assert_death_reported(ended, "server", 1, "was killed by SIGKILL")


@LONG  # as that of one that has been stopped, in test_hangs.py
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_killed_server_is_replaced(pace: str, runner: Runner) -> None:
    ended = runner.run(DYING, "--servers", "2", "--pace", pace, args=["server", "", "once"])
    assert ended.code == 0, ended.err
    died = [event["text"] for event in ended.events if event.get("kind") == "died"]
    assert died
    assert all(text.startswith("server 1 ") and text.endswith("; another takes its place") for text in died)
    assert (ended.summary["status"], ended.summary["epochs"]) == ("done", 2)


@pytest.mark.long
def test_simultaneous_worker_deaths_leave_no_process(runner: Runner) -> None:
    ended = runner.run(DYING, "--restarts", "0", "--workers", "4", "--servers", "1", args=["in a pass", "1,2,3"])
    named = next(rank for rank in (1, 2, 3) if f"worker {rank} " in ended.json_output["error"])
    assert_death_reported(ended, "worker", named, "was killed by SIGKILL")


@pytest.mark.long
def test_other_crashes_are_reported(runner: Runner) -> None:
    assert_death_reported(
        runner.run(DYING, "--restarts", "0", args=["segfault", "1"]), "worker", 1, "was killed by SIGSEGV"
    )


@pytest.mark.long
def test_unresponsive_survivors_are_terminated(runner: Runner) -> None:
    ended = runner.run(DYING, "--restarts", "0", args=["others stuck", "1"])
    assert "stuck" in ended.out.splitlines()
    assert_death_reported(ended, "worker", 1, "was killed by SIGKILL")


@pytest.mark.slow
@pytest.mark.linux_only
def test_forkserver_death_ends_run(runner: Runner) -> None:
    ended = runner.run(DYING, "--servers", "1", args=["zygote", ""])
    assert ended.code == 4, ended.err
    assert "error: the process that starts workers" in ended.err
    assert "SIGKILL" in ended.error
    assert "Traceback" not in ended.err
    assert (ended.summary["status"], ended.summary["exit_code"]) == ("failed", 4)
    await_death(open_pids(process["pid"] for process in ended.info["processes"]))


# Worker 0 has two batches, worker 1 one.
DYING_IN_A_ROUND = """
import json
import os
import signal

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.protocol.sync_steps import NEVER_STEP

run = paceline.init()
model = nn.Linear(1, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(TensorDataset(torch.ones(3, 1)))
model, optimizer, loader = run.wrap(model, optimizer, loader)
synchronizer = run.worker.dist_optimizers[0].step_synchronizer
for (x,) in loader:
    optimizer.zero_grad()
    model(x).sum().backward()
    if run.rank == 1:
        while not synchronizer._memory.last_pushed_step[0]:
            pass
        info = json.loads((run.directory / "run.json").read_text())
        os.kill(next(p["pid"] for p in info["processes"] if (p["role"], p["rank"]) == ("worker", 0)), signal.SIGKILL)
        while synchronizer._memory.first_step[0] != NEVER_STEP:  # until its replacement has mapped the memory
            pass
    optimizer.step()
"""


@pytest.mark.slow
def test_period_ends_in_step_where_worker_died(runner: Runner) -> None:
    """Nobody else can close that step."""
    options = ["--pace", "local:2", "--assign", "round_robin", "--restarts", "1"]
    ended = runner.run(DYING_IN_A_ROUND, *options)
    assert ended.code == 0, ended.err
    assert [event["rank"] for event in ended.events if event.get("kind") == "died"] == [0]
    assert (ended.summary["status"], ended.summary["epochs"]) == ("done", 1)


# Steps two optimizers with each batch. Worker 1 dies between them. Worker 0 stands there, until the replacement has
# joined the run.
TWO_OPTIMIZERS = """
import json
import os
import signal

import torch
from counting import job, mark
from torch import optim

import paceline
from paceline.protocol.sync_steps import NEVER_STEP

run = paceline.init()
counts, first, loader = job(48)
other = torch.nn.Parameter(torch.zeros(3))
first, second, loader = run.wrap(first, optim.SGD([other], lr=0.1), loader)
first_step = run.worker.dist_optimizers[1].step_synchronizer._memory.first_step
for epoch in range(2):
    for batch, (numbers,) in enumerate(loader):
        mark(counts, numbers)
        first.step()
        if (epoch, batch, run.rank) == (0, 2, 1) and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        while (epoch, batch, run.rank) == (0, 2, 0) and first_step[1] in (0, NEVER_STEP):
            pass
        second.zero_grad()
        other.sum().backward()
        torch.nn.utils.clip_grad_norm_([other], 1.0)
        second.step()
if run.is_main:
    (run.directory / "counts.json").write_text(json.dumps(counts.detach().tolist()))
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", *(pytest.param(one, marks=LONG) for one in ("--servers 1", "--pace local:1"))])
def test_worker_can_join_between_steps_of_two_optimizers(options: str, runner: Runner) -> None:
    runner.write("counting.py", kills.COUNTING_MODULE)
    ended = runner.run(TWO_OPTIMIZERS, *options.split())
    assert ended.code == 0, ended.err
    assert (ended.cwd / "died").exists()
    if "local" not in options:  # there it is the mean of the workers' counts
        assert json.loads((ended.directory / "counts.json").read_text()) == [2] * 48
