"""A resumed run keeps its checkpoint's state, although all workers die before they have loaded it."""

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.slow

SCRIPT = """
import os, signal
import torch
from torch.utils.data import DataLoader
import paceline

run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
_, _, loader = run.wrap(model, optimizer, DataLoader(torch.ones(20, 1)))
total = 4 * len(loader)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)
if run.step and not os.path.islink(f"killed-{run.rank}"):
    os.symlink("nothing", f"killed-{run.rank}")
    os.kill(os.getpid(), signal.SIGKILL)
for epoch in range(4):
    for batch in loader:
        model(batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
os.symlink(str(scheduler.last_epoch), f"count-{run.rank}-{os.path.islink('killed-0')}")
"""


def test_async_schedule_continues_if_all_resumed_workers_die_at_once(runner: Runner) -> None:
    options = "--workers 2 --pace async --assign round_robin --steps 25 --checkpoint-every 25"
    first = runner.run(SCRIPT, *options.split())
    resume_run(runner, first, "--steps", "100")
    assert [str((runner.cwd / f"count-{rank}-True").readlink()) for rank in range(2)] == ["40", "40"]
