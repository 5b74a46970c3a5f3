"""An unchanged script trains on while its run's directory takes no more bytes, and a killed rank is still replaced."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

# From step 3 on, the first process of a rank can write no file beyond 4 kB. Each step gathers more than that.
SCRIPT = """
import os, resource
import torch, torch.distributed as dist


def first_time(name):
    try:
        os.close(os.open(name, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


dist.init_process_group("gloo")
rank = dist.get_rank()
net = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(net.weight)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
total = 0
for step in range(20):
    if step == 3 and first_time(f"full-{rank}"):
        resource.setrlimit(resource.RLIMIT_FSIZE, (4096, resource.RLIM_INFINITY))
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    texts = [None, None]
    dist.all_gather_object(texts, "x" * (5000 + step + rank))
    total += sum(map(len, texts))
    if (step, rank) == (12, 1) and first_time("killed"):
        os.kill(os.getpid(), 9)
print("result", total, net.weight.item())
"""


@pytest.mark.slow
def test_full_disk_costs_no_step_even_with_a_kill(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2")
    assert ended.code == 0, ended.err
    assert (ended.out + ended.err).count("the run's directory cannot be written") == 1
    total = sum(10_001 + 2 * step for step in range(20))
    assert [ended.log(rank).splitlines()[-1] for rank in (0, 1)] == [f"result {total} -20.0"] * 2
