"""A script with a per-batch schedule for two workers with leases, and what holds at its end."""

from __future__ import annotations

from tests.support.processes.runner import CommandResult

# Each worker writes its scheduler's step at each batch, and at the end. The wrapped loader has 20 batches. An
# argument RANK:EPOCH kills that worker once, in that epoch.
LEASED_SCHEDULE_SCRIPT = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=0.1)
run = paceline.init()
optimizer, loader = run.wrap(optimizer, DataLoader(torch.ones(40)))
total = 6 * len(loader)
schedule = run.wrap(torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total))
for epoch in range(6):
    for x in loader:
        optimizer.zero_grad()
        (weight * x).mean().backward()
        step = schedule.last_epoch
        optimizer.step()
        schedule.step()
        with open(f"steps-{run.rank}", "a") as file:
            print(epoch, step, file=file)
        if f"{run.rank}:{epoch}" in sys.argv and not os.path.exists(f"died-{run.rank}"):
            open(f"died-{run.rank}", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
with open(f"steps-{run.rank}", "a") as file:
    print("end", schedule.last_epoch, optimizer.param_groups[0]["lr"], file=file)
"""


def assert_leased_schedule_ends_with_run(ended: CommandResult) -> None:
    assert ended.code == 0, ended.err + ended.log(0)
    for rank in range(2):
        lines = [line.split() for line in (ended.cwd / f"steps-{rank}").read_text().splitlines()]
        assert lines[-1] == ["end", "120", "0.0"]
        assert max(int(line[1]) for line in lines) == 120
        assert all(100 <= int(line[1]) < 120 for line in lines[-2:] if line[0] == "5")
