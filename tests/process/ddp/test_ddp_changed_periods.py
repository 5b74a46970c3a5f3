"""The ranks of an unchanged script agree on each period after kills and a resume, although its length changes."""

from __future__ import annotations

import json
import signal
from typing import Any

import pytest

from tests.support.ddp.commands import SCRIPTS, assert_finished
from tests.support.processes import pause_points
from tests.support.processes.runner import CommandResult, Runner, RunningCommand

pytestmark = pytest.mark.long

# Requests lengths as the launcher does for --auto: 4, then 8, 16 and 4 steps. An epoch ends after 28 steps, exactly
# with a period, and one after 56, within a period.
SCRIPT = """
import json
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
import faults

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(112, 4, dtype=torch.float64)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).double())
optimizer = torch.optim.SGD(model.parameters(), 0.02)
loader = DataLoader(data, 2, sampler=DistributedSampler(data))

step = 0
for epoch in range(2):
    for batch in loader:
        optimizer.zero_grad()
        loss = (model(batch) - 1).square().mean()
        loss.backward()
        faults.request_doublings(1 if step < 8 else 2 if step < 20 else 0 if step < 40 else 1)
        faults.point("before_step", step)
        optimizer.step()
        step += 1
        faults.point("after_step", step)
        dist.all_reduce(loss.detach())
with open(f"weights-{dist.get_rank()}.json", "w") as file:
    json.dump(model.module.weight.tolist(), file)
"""
REQUEST = """

def request_doublings(count):
    worker = sys.modules["paceline.core.process.process_context"].current_worker
    if worker.rank == 0:
        worker.runtime.context.run_state.pace_doublings = count
"""
AVERAGED_STEPS = [4, 12, 28, 32, 36, 40, 44, 52, 56]


def start(runner: Runner, pace: str, faults: str = "") -> RunningCommand:
    runner.write("faults.py", (SCRIPTS / "faults.py").read_text() + REQUEST)
    return runner.start_run(SCRIPT, "--workers=2", "--pace", pace, FAULTS=faults)


def read_equal_weights(runner: Runner) -> Any:
    first, second = (json.loads((runner.cwd / f"weights-{rank}.json").read_text()) for rank in (0, 1))
    assert first == second
    return first


def list_averaged_steps(ended: CommandResult) -> list[int]:
    return sorted({metric["step"] for metric in ended.metrics})


@pytest.mark.parametrize("faults", ["1:before_step:9,0:before_step:21", "1:after_step:28", "0:after_step:12"])
@pytest.mark.parametrize("pace", ["local:4", "overlap:4:1"])
def test_replacement_keeps_changed_period(pace: str, faults: str, runner: Runner) -> None:
    ended = start(runner, pace, faults).end()
    assert_finished(ended, faults)
    assert set(list_averaged_steps(ended)) <= set(AVERAGED_STEPS)
    weights = read_equal_weights(runner)
    if pace == "local:4":  # at overlap, a kill loses the rank's unsent changes
        assert list_averaged_steps(start(runner, pace).end()) == AVERAGED_STEPS
        assert read_equal_weights(runner) == weights


@pytest.mark.parametrize("faults", ["", "1:before_step:23"])
@pytest.mark.parametrize("pace", ["local:4", "overlap:4:1"])
def test_resume_continues_changed_period(pace: str, faults: str, runner: Runner) -> None:
    pause_points.prepare(runner, [18])
    running = start(runner, pace, "0:before_step:18:pause")
    running.wait_for_output("stands at 18.")
    running.signal(signal.SIGINT)
    running.wait_for_output("stopping after this step")
    runner.open_pipes["place-18"].write(b"!")
    running.end()
    (runner.cwd / "fault-0").unlink()
    assert_finished(runner.start("-m", "paceline", "resume", FAULTS=faults).end(), faults)
    weights = read_equal_weights(runner)
    if pace == "local:4" or not faults:
        assert start(runner, pace).end().code == 0
        assert read_equal_weights(runner) == weights
