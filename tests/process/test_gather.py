"""``run.gather`` and ``run.broadcast`` give all workers the same results through a kill and a resume."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import interrupt_run, resume_run
from tests.support.processes.runner import CommandResult, Runner

SCRIPT = """
import os, signal, sys

import torch
from standing import stand
from torch.utils.data import DataLoader

import paceline

victim, where, stop_at = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])


def may_die(here):
    if (run.rank, here, epoch) == (victim, where, 2) and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)


def die_between_all_reduces(frame, event, _):
    if event == "call" and " bytes" in str(frame.f_locals.get("call_name")):
        may_die("gathering")


run = paceline.init()
first_pid = run.broadcast(os.getpid())
weight = torch.nn.Parameter(torch.zeros(()))
optimizer, train, valid = run.wrap(torch.optim.SGD([weight], 0.1), DataLoader(range(20), 2), DataLoader(range(9), 2))
history = []
for epoch in range(5):
    for batch in train:
        (weight * batch).mean().backward()
        optimizer.step()
        may_die("training")
        if run.step == stop_at and run.is_main:
            stand(stop_at)
    seen = []
    with torch.no_grad():
        for batch in valid:
            seen += (batch + epoch).tolist()
            may_die("evaluating")
    sys.setprofile(die_between_all_reduces if where == "gathering" else None)
    seen = run.gather(seen)
    sys.setprofile(None)
    may_die("deciding")
    history.append((sorted(seen), run.broadcast(epoch if run.is_main else None)))
print(first_pid, history, flush=True)
"""
HISTORY = [(list(range(epoch, epoch + 9)), epoch) for epoch in range(5)]


def assert_same_results(ended: CommandResult) -> None:
    assert ended.code == 0, ended.err
    (line,) = {ended.log(rank).splitlines()[-1] for rank in range(2)}
    assert line.partition(" ")[2] == str(HISTORY)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("victim", ["0", "1"])
@pytest.mark.parametrize("where", ["training", "evaluating", "gathering", "deciding"])
def test_replaced_worker_gets_same_results(victim: str, where: str, runner: Runner) -> None:
    runner.write("standing.py", "def stand(step): pass")
    ended = runner.run(SCRIPT, args=[victim, where, "0"])
    assert_same_results(ended)
    assert (ended.cwd / "died").exists()


@pytest.mark.long
def test_gather_is_repeated_without_a_worker_lost_during_it(runner: Runner) -> None:
    runner.write("standing.py", "def stand(step): pass")
    ended = runner.run(SCRIPT, "--workers", "2", "--restarts", "0", "--min-workers", "1", args=["1", "gathering", "0"])
    assert ended.code == 0, ended.err
    assert "run.gather lack what the lost worker 1 had collected" in ended.out + ended.err
    assert ended.log(0).splitlines()[-1].endswith(str(HISTORY[3:])[1:])


@pytest.mark.long
def test_resumed_run_gets_same_results(runner: Runner) -> None:
    assert_same_results(resume_run(runner, interrupt_run(runner, SCRIPT, args=["0", "never", "13"], place=13)))
