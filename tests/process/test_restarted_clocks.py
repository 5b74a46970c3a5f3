"""A restarted script keeps its dated names, and the used time of its time limits."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.resumes import interrupt_run, resume_run
from tests.support.processes.runner import CommandResult, Runner

SCRIPT = """
import json, os, signal, time, types
from datetime import datetime, timedelta
import torch
from standing import stand

def read_timers():
    return [start, deadline, clock.start, began.timestamp(), warm or 0]

def write(path, value):
    with open(path, "w") as file:
        json.dump(value, file)

start, deadline, began = time.time(), time.time() + 3600, datetime.now()
warm = None
clock = types.SimpleNamespace(start=time.monotonic())
folder = f"out/{{began:%Y%m%d-%H%M%S-%f}}/{{time.time_ns()}}/" + datetime.now().isoformat().replace(":", "")
os.makedirs(folder)
os.environ["NEW_TIMERS"] = json.dumps(read_timers())
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.ones(4, 1))
{wrap}
step = 0
for epoch in range(4):
    for x in loader:
        step += 1
        optimizer.zero_grad()
        model(x).sum().backward()
        if step == 10:
            {fault}
        optimizer.step()
        if step == 3:
            warm = time.time()
        if time.time() > deadline or time.time() - start > 3600 or time.monotonic() - clock.start > 3600:
            break
    if epoch == 0:
        write(f"{{folder}}/first.json", read_timers())
assert datetime.now() - began < timedelta(hours=1)
with open(f"{{folder}}/first.json") as file:
    write("timers.json", [*zip(json.load(file), read_timers(), json.loads(os.environ["NEW_TIMERS"]))])
"""
WRAP = "import paceline\nmodel, optimizer, loader = paceline.init().wrap(model, optimizer, loader)"
KILL = "os.access('died', os.F_OK) or os.symlink('.', 'died') or os.kill(os.getpid(), signal.SIGKILL)"
KINDS = pytest.mark.parametrize("wrap", ["", WRAP], ids=["unchanged", "wrapped"])


def read_timers(runner: Runner, ended: CommandResult) -> list[list[float]]:
    """Returns each timer's value at the first start, at the end, and as the restarted script has set it."""
    assert ended.code == 0, ended.err
    assert len([*runner.cwd.glob("out/*/*/*")]) == 1
    timers: list[list[float]] = json.loads((runner.cwd / "timers.json").read_text())
    return timers


@KINDS
def test_resume_keeps_dated_folder_and_used_time(wrap: str, runner: Runner) -> None:
    stopped = interrupt_run(runner, SCRIPT.format(wrap=wrap, fault="stand(10)"), "--workers", "1", args=[], place=10)
    ended = resume_run(runner, stopped)
    for first, last, new in read_timers(runner, ended):
        assert first < last != new
    assert "warning:" not in ended.out + ended.err, ended.out + ended.err


@pytest.mark.long
@KINDS
def test_replaced_worker_keeps_dated_folder_and_start_time(wrap: str, runner: Runner) -> None:
    runner.write("standing.py", "stand = None")
    ended = runner.run(SCRIPT.format(wrap=wrap, fault=KILL), "--workers", "1")
    for first, last, new in read_timers(runner, ended):
        assert abs(last - first) < abs(new - last)
