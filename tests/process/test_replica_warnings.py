"""An unchanged script whose replicas differ warns once, names the difference in summary.json, and continues."""

from __future__ import annotations

import pytest

from tests.support import replica_warnings
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.slow

DDP_SCRIPT = """
import os, signal, sys
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
net = torch.nn.Linear(2, 1)
net.bias.requires_grad_(False)
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD([net.weight], lr=0.1)
step = 0
for epoch in range(3):
    for x in torch.utils.data.DataLoader(torch.rand(8, 2)):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        step += 1
        if dist.get_rank() == 1 and sys.argv[1] == "kill":
            if step > 3:  # in the replacement
                net.bias.data += 1
            if step == 3 and not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
    if dist.get_rank() == 1 and sys.argv[1] == "edit" and epoch == 0:
        net.bias.data += 1
"""


@pytest.mark.replicas_may_differ
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("edit", "after epoch 2 (step 16): bias; they last agreed after epoch 1 (step 8)"),
        ("kill", "after step 5: bias; they last agreed after step 2"),
    ],
)
def test_unchanged_script_warns_once_of_difference(kind: str, expected: str, runner: Runner) -> None:
    with replica_warnings.expected() as warnings:
        ended = runner.run(DDP_SCRIPT, "--workers", "2", args=[kind])
    difference = f"workers 0 and 1 have different frozen weights {expected}"
    assert warnings == [f"the replicas differ: {difference}"]
    assert (ended.code, ended.summary["steps"]) == (0, 24)
    assert ended.summary["replica_differences"] == {"frozen weights": difference}


def test_runner_fails_on_unexpected_warning(runner: Runner) -> None:
    with pytest.raises(AssertionError, match="the replicas differ"):
        runner.python("-c", "print('warning: the replicas differ: in everything')")
