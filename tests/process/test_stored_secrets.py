"""A run's files hold no string that the script only had in a variable or its environment, whatever its name."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

SCRIPT = """
import argparse, os, time
import torch

word = os.environ["GIVEN"]
settings = argparse.Namespace(hub="hf_" + word, lr=0.1)


def train(rank):
    login = {{"user": word, "count": 0}}
    status = word
    name = f"run-{{time.time_ns()}}"
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=settings.lr)
    loader = torch.utils.data.DataLoader(torch.ones(8, 2), batch_size=2)
    {distribute}
    for epoch in range(4):
        for inputs in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            login["count"] += 1
            status = status[:0] + "trains"
    print(len(name), len(status), login["count"])


if __name__ == "__main__":
    os.environ["DATABASE"] = "host=db pwd=" + word
    {start}
"""
DDP = 'torch.distributed.init_process_group("gloo"); model = torch.nn.parallel.DistributedDataParallel(model)'
KINDS = {
    "ddp": (DDP, "train(0)"),
    "spawn": (DDP, "torch.multiprocessing.spawn(train, nprocs=2)"),
    "wrap": ("import paceline; model, optimizer, loader = paceline.init().wrap(model, optimizer, loader)", "train(0)"),
}


@pytest.mark.parametrize("kind", KINDS)
def test_no_file_holds_unchanged_string(kind: str, runner: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIVEN", "Winter2026!")
    distribute, start = KINDS[kind]
    script = SCRIPT.format(distribute=distribute, start=start)
    stopped = runner.run(script, "--workers", "2", "--steps", "5", "--checkpoint-every", "5")
    resumed = resume_run(runner, stopped, "--steps", "7", "--checkpoint-every", "7")
    assert resumed.summary["steps"] == 7, resumed.err
    files = [path for path in stopped.directory.rglob("*") if path.is_file()]
    assert any(path.name.startswith("variables") for path in files)
    assert [path for path in files if b"Winter2026" in path.read_bytes()] == []
    assert "edited script" not in resumed.err
    assert ("name: has another value at each start" in resumed.err) == (kind != "wrap"), resumed.err
