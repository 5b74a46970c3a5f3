"""A script whose imports do not show that it calls ``run.wrap``: it loads its task by name."""

from __future__ import annotations

import json

from tests.support.processes.runner import CommandResult, Runner

_SCRIPT = """\
import importlib, sys

try:
    importlib.import_module("task").main()
except Exception as error:
    sys.exit(f"the task has failed: {error!r}")
"""
_TASK = """\
import json, os, signal, torch, paceline

def main():
    run = paceline.init(**json.loads(os.environ.get("INIT_OPTIONS", "{}")))
    model = torch.nn.Linear(16, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.RMSprop(model.parameters(), lr=1, alpha=0, eps=1e-30)  # steps by the sign of the gradient
    model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(torch.eye(16)))
    for epoch in range(3):
        if epoch == 2 and run.is_main and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
        for batch in loader:
            optimizer.zero_grad()
            model(-batch).sum().backward()
            optimizer.step()
    if run.is_main:
        with open("counts.json", "w") as file:
            json.dump(model.weight[0].tolist(), file)
"""


def write_project(runner: Runner) -> None:
    """Writes train.py, whose weights count how often each sample is trained on. A file ``kill`` kills worker 0 once."""
    runner.write("train.py", _SCRIPT)
    runner.write("task.py", _TASK)


def assert_trained(ended: CommandResult, *, num_corrections: int = 1) -> None:
    assert ended.code == 0, ended.out + ended.err
    assert json.loads((ended.cwd / "counts.json").read_text()) == [3.0] * 16
    assert ended.err.count("starts again from its first line") == num_corrections, ended.err
