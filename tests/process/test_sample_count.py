"""Claims about the number of samples that a run reports."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

KILLED_ONCE = """
import os, signal, torch, paceline

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.ones(112, 4), batch_size=4)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
for inputs in loader:
    if run.step == 10 and os.path.exists("kill"):
        os.remove("kill")
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.slow
def test_samples_of_only_worker_count_although_it_is_killed_before_it_reports_them(runner: Runner) -> None:
    runner.write("train.py", KILLED_ONCE)
    kill = runner.write("kill", "")
    ended = runner.paceline("run", "--workers", "1", "train.py")
    assert not kill.exists()
    assert (ended.code, ended.summary["steps"], ended.summary["samples"]) == (0, 28, 112), ended.err
