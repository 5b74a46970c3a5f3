"""An asynchronous run resumes although its workers were at unequal points of an epoch when it stopped."""

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.combinations import faults
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.slow

# In each epoch, worker 1 waits in its first batch until worker 0 has taken FAST batches. It stops the third epoch.
# With LIMIT < LENGTH, worker 1 ends the resumed epoch while worker 0 still holds a lease, which it releases at `break`.
SCRIPT = """
import json, os, sys, time
import torch
from torch.utils.data import DataLoader
import faults, paceline

ACCUMULATION, LENGTH, FAST, LIMIT = map(int, sys.argv[1:])
run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.98**step)
loaders = DataLoader(torch.ones(2 * LENGTH, 1)), DataLoader(torch.ones(6, 1))
_, loader, validation, *_ = run.wrap(model, *loaders, optimizer, scheduler)

def meet(name, num_earlier_faults=0):
    if faults.NUM_EARLIER == num_earlier_faults:
        os.symlink("nothing", f"{name}-{run.rank}")
        while not os.path.islink(f"{name}-{1 - run.rank}"):
            time.sleep(0.01)

num_steps, counts = 0, []
for epoch in range(4):
    for index, batch in enumerate(loader):
        if index == 0:
            meet(f"begun-{epoch}")
            if run.rank == 1:
                meet(f"ahead-{epoch}")
                if epoch == 2:
                    faults.inject_once(0, faults.press_ctrl_c)
        model(batch).sum().backward()
        if (index + 1) % ACCUMULATION == 0:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            num_steps += 1
        if run.rank == 0 and index + 1 == FAST:
            meet(f"ahead-{epoch}")
        if epoch == 2 and LIMIT < LENGTH and index + 1 == (1, LIMIT)[run.rank]:
            meet("replaying", num_earlier_faults=1)
        if index + 1 == LIMIT:
            break
    with torch.no_grad():
        counts.append(run.sum(sum(len(batch) for batch in validation)))
with open(f"result-{run.rank}.json", "w") as file:
    json.dump(dict(steps=num_steps, scheduler=scheduler.last_epoch, counts=counts), file)
"""


def stop_and_resume(directory: Path, *, accumulation: int, length: int, fast: int, limit: int) -> list[Any]:
    (directory / "train.py").write_text(SCRIPT)
    shutil.copy(faults.__file__, directory)
    options = "--workers", "2", "--pace", "async", "--check-first-step", "off"
    with closing(Runner(directory, 25)) as runner:
        arguments = map(str, (accumulation, length, fast, limit))
        stopped = runner.start_in((), "-m", "paceline", "run", *options, "train.py", *arguments).end()
        assert stopped.info["status"] == "interrupted", stopped.out + stopped.err
        resumed = runner.start_in((), "-m", "paceline", "resume", stopped.directory.name).end()
        assert resumed.code == 0, resumed.out + resumed.err
    return [json.loads((directory / f"result-{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.sampled
@pytest.mark.parametrize(("accumulation", "length"), [(1, 10), (2, 16)], ids=["spare_batches", "no_spare_batch"])
def test_run_resumes_after_only_one_worker_has_left_the_epoch_by_break(
    tmp_path: Path, accumulation: int, length: int
) -> None:
    limit = 8 * accumulation
    results = stop_and_resume(tmp_path, accumulation=accumulation, length=length, fast=limit, limit=limit)
    # The scheduler of the first worker to leave the last epoch does not follow the other worker's later batches.
    assert max(result.pop("scheduler") for result in results) == 32
    assert results == [{"steps": 32, "counts": [6] * 4}] * 2


@pytest.mark.replicas_may_differ  # a scheduler that skips batches keeps its worker's own count
def test_scheduler_of_fast_worker_that_accumulates_gradients_gains_no_steps(tmp_path: Path) -> None:
    results = stop_and_resume(tmp_path, accumulation=2, length=16, fast=26, limit=26)
    assert [result["scheduler"] for result in results] == [result["steps"] for result in results]
