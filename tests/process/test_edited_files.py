"""Claims about runs whose script, modules and settings are edited."""

from __future__ import annotations

import pytest

from tests.support.processes.edited_script import write_project
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.slow

LAUNCHES = """
import os, signal, sys
import torch
import paceline

FACTOR = 1

def train(rank):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    paceline.init().wrap(model, optimizer)
    if rank == 1 and not os.path.exists("edited"):
        os.system("touch edited; sed -i 's/^FACTOR = 1/FACTOR = 2/' train.py")
        os.kill(os.getpid(), signal.SIGKILL)
    with open(f"factor-{rank}", "w") as file:
        file.write(str(FACTOR))

if __name__ == "__main__":
    paceline.launch(train, workers=2)
"""


@pytest.mark.sampled
@pytest.mark.parametrize("where", [("--workers", "2"), ("--hosts", "localhost:2")])
def test_replacement_runs_original_script(runner: Runner, where: tuple[str, str]) -> None:
    write_project(runner)
    ended = runner.paceline("run", *where, "train.py")
    output = ended.out + ended.err
    assert (ended.code, "learnt 1.00" in output, "warning" in output) == (0, True, False), output
    for name in ("train.py", "src/common.py", "settings.json"):
        assert output.count(f"note: {name} is different where worker 1 runs") == 1


def test_launch_replacement_uses_original_module(runner: Runner) -> None:
    runner.write("train.py", LAUNCHES)
    ended = runner.python("train.py")
    assert ended.code == 0, ended.err
    assert "\nFACTOR = 2" in (runner.cwd / "train.py").read_text()
    assert (runner.cwd / "factor-1").read_text() == "1"


def test_resume_reports_and_uses_edited_files(runner: Runner) -> None:
    write_project(runner)
    options = ("--workers", "2", "--restarts", "0", "--checkpoint-every", "5")
    assert runner.paceline("run", *options, "train.py").code != 0
    ended = runner.paceline("resume")
    output = ended.out + ended.err
    before, _, after = output.partition("loading PyTorch")
    assert "warning: changed since the checkpoint: train.py, src/common.py, settings.json (edited)\n" in before
    assert (ended.code, "learnt 8.00" in after, "note" in after) == (0, True, False), output
    assert "changed since" not in runner.paceline("resume").out


def test_resume_names_output_file_only_if_user_has_edited_it(runner: Runner) -> None:
    script = """
import subprocess, torch

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(100):
    model(torch.ones(1)).backward()
    optimizer.step()
    with open("by_python.json", "w") as file:
        file.write(str(step))
    subprocess.run(["cp", "by_python.json", "by_subprocess.json"])
"""
    assert runner.run(script, "--workers", "1", "--steps", "3", "--checkpoint-every", "3").code == 0
    for steps in ("6", "9"):
        ended = runner.paceline("resume", "--steps", steps)
        assert (ended.code, "warning" in ended.out + ended.err) == (0, False), ended.out + ended.err
    runner.write("by_subprocess.json", "0")
    ended = runner.paceline("resume", "--steps", "12")
    assert "changed since the checkpoint: by_subprocess.json (edited)" in ended.out + ended.err
