"""With ``run.wrap``, a compiled step, flags in a group and master weights end as in one process, through a resume."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

# The single process also computes each sample's gradient separately, so that both round in the same way.
SCRIPT = """
import sys
import torch
from torch.utils.data import DataLoader
import paceline


class Flagged(torch.optim.Optimizer):
    def step(self):
        for group in self.param_groups:
            if not group["is_ready"]:
                group.update(is_ready=True, count=torch.tensor(0))
            group["count"] += 1
            for parameter in group["params"]:
                parameter.data -= group["lr"] * parameter.grad / group["count"]


def train(wrap, batch_size, how):
    model = torch.nn.Linear(4, 1, bias=False).bfloat16()
    torch.nn.init.ones_(model.weight)
    master = model.weight.detach().float().requires_grad_()
    optimizer = Flagged([master], {"lr": 0.03, "is_ready": None})
    step = torch.compile(optimizer.step, backend="eager") if how == "compiled_method" else optimizer.step
    model, optimizer, loader = wrap(model, optimizer, DataLoader(torch.linspace(0, 1, 60).view(-1, 4), batch_size))

    def update():
        step() if how != "compiled" else optimizer.step()
        optimizer.zero_grad()

    if how == "compiled":
        update = torch.compile(update, backend="eager")
    for epoch in range(3):
        for batch in loader:
            master.grad = torch.zeros_like(master)
            for sample in batch:
                model.zero_grad()
                model(sample.bfloat16()).float().square().mean().backward()
                master.grad += model.weight.grad.float() / len(batch)
            update()
            model.weight.data.copy_(master.data)
    return master.tolist(), model.weight.tolist()


expected = train(lambda *items: items, 2, "eager")
run = paceline.init()
actual = train(run.wrap, 1, sys.argv[1])
assert actual == expected or run.step == 3, (actual, expected)  # also on worker 1, which lacks an epoch's last batch
print("equal" if actual == expected else "stopped")
"""


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "how", ["eager", *(pytest.param(how, marks=pytest.mark.long) for how in ("compiled", "compiled_method"))]
)
def test_master_weights_match_single_process_through_resume(how: str, runner: Runner) -> None:
    stopped = runner.run(SCRIPT, "--workers", "2", "--steps", "3", "--checkpoint-every", "3", args=[how])
    assert stopped.code == 0, stopped.err
    assert "warning:" not in stopped.out + stopped.err, stopped.err
    resumed = resume_run(runner, stopped, "--steps", "1000")
    assert resumed.code == 0, resumed.err
    assert "equal" in (resumed.out + resumed.err).split(), resumed.out + resumed.err
    assert "warning:" not in resumed.out + resumed.err, resumed.err
