"""A script with two optimizers and a scheduler, which stops its run in a given step. An epoch has 20 steps."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.processes.runner import CommandResult

Command = Callable[..., CommandResult]  # runs ``paceline ARGUMENTS``

SCRIPT = """
import gc, json, os, pathlib, signal, time, torch
from torch.utils.data import DataLoader, DistributedSampler

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.counts = torch.nn.ParameterList([torch.zeros(40), torch.zeros(40)])  # for each optimizer and sample
        self.layers = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))

    def forward(self, sample):
        return self.layers(sample / 40).square().sum() - sum(each[sample].sum() for each in self.counts)

def inject_faults(step):
    if rank == 1 and os.path.exists(f"kill-{step}"):
        os.remove(f"kill-{step}")
        os.kill(os.getpid(), signal.SIGKILL)
    if not os.path.exists(f"stop-{step}"):
        return
    open(f"at-{step}-{rank}", "w").close()
    while not os.path.exists(f"at-{step}-{1 - rank}"):
        time.sleep(0.01)
    if rank == 0:
        os.remove(f"stop-{step}")
        info = json.loads(max(pathlib.Path("runs").glob("*/run.json"), key=os.path.getmtime).read_text())
        os.kill(next(p["pid"] for p in info["processes"] if p["role"] == "front"), signal.SIGINT)
    states = [each for each in gc.get_objects() if type(each).__name__ in ("RunState", "ProxyChannel")]
    while not any(getattr(each, "is_interrupted", 0) or getattr(each, "is_stop_requested", 0) for each in states):
        time.sleep(0.01)

torch.manual_seed(0)
model = net = Model()
first, second = (
    torch.optim.SGD([{"params": [counts], "lr": 1.0}, {"params": layer.parameters(), "momentum": 0.5}], lr=0.01)
    for counts, layer in zip(net.counts, net.layers[::2])
)
scheduler = torch.optim.lr_scheduler.LambdaLR(first, [lambda step: 1, lambda step: 0.99**step])
SETUP
moving_average = 0.0
for epoch in range(2):
    for sample in loader:
        model.zero_grad()
        model(sample).backward()
        inject_faults(scheduler.last_epoch + 1)
        first.step()
        second.step()
        scheduler.step()
        inject_faults(f"after-{scheduler.last_epoch}")
        moving_average += 0.1 * (net.layers[2].bias.item() - moving_average)
        COLLECTIVE
result = {"counts": [each.tolist() for each in net.counts], "steps": scheduler.last_epoch, "average": moving_average}
with open(f"result-{rank}.json", "w") as file:
    json.dump(result | {"weights": [each.tolist() for each in net.layers.parameters()]}, file)
"""
WRAP_SETUP = """
import paceline
run = paceline.init()
rank = run.rank
model, first, second, scheduler, loader = run.wrap(model, first, second, scheduler, DataLoader(range(40)))
"""
DOUBLING = "run.worker.runtime.context.run_state.pace_doublings = 1"  # from the second period on
# At a stop, worker 0 saves the checkpoint only after worker 1 has exited.
LATE_SAVE = """
from paceline.protocol.sync_steps import EXITED
checkpointer, save = run.worker.runtime.components.checkpointer, run.worker.runtime.components.checkpointer._save

def save_late():
    while rank == 0 and run.worker.runtime.context.run_state.worker_state[1] != EXITED:
        time.sleep(0.01)
    save()

checkpointer._save = save_late
"""
DDP_SETUP = """
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.parallel.DistributedDataParallel(model)
loader = DataLoader(range(40), sampler=DistributedSampler(range(40)))
"""
SCRIPTS = {
    "wrap": SCRIPT.replace("SETUP", WRAP_SETUP).replace("COLLECTIVE", ""),
    "doubled": SCRIPT.replace("SETUP", WRAP_SETUP + DOUBLING).replace("COLLECTIVE", ""),
    "late": SCRIPT.replace("SETUP", WRAP_SETUP + LATE_SAVE).replace("COLLECTIVE", ""),
    "ddp": SCRIPT.replace("SETUP", DDP_SETUP).replace("COLLECTIVE", "torch.distributed.all_reduce(torch.ones(1))"),
}


def train(
    paceline: Command, directory: Path, script: str, options: str, *, stops: tuple[int, ...] = (), resume: str = ""
) -> list[dict[str, Any]]:
    """Returns each rank's result. Stops in each of the steps ``stops``, and resumes with the options ``resume``."""
    (directory / "train.py").write_text(SCRIPTS[script])
    shutil.rmtree(directory / "runs", ignore_errors=True)
    arguments = ["run", "--check-first-step", "off", *options.split(), "train.py"]
    for step in stops:
        (directory / f"stop-{step}").touch()
        ended = paceline(*arguments)
        assert ended.code == 130, ended.out + ended.err
        saved = max(ended.directory.glob("checkpoints/step-*"))
        assert "local:" not in options or json.loads((saved / "state.json").read_text())["step"] == step
        arguments = ["resume", *resume.split()]
    return _read_results(paceline(*arguments), directory)


def assert_first_checkpoint_resumes_exactly(paceline: Command, directory: Path, script: str, options: str) -> None:
    expected = train(paceline, directory, script, f"{options} --keep-checkpoints 9")
    for later in sorted(directory.glob("runs/*/checkpoints/step-*"))[1:]:
        shutil.rmtree(later)
    for path in directory.glob("result-*.json"):
        path.unlink()
    assert _read_results(paceline("resume"), directory) == expected


def _read_results(ended: CommandResult, directory: Path) -> list[dict[str, Any]]:
    assert ended.code == 0, ended.out + ended.err
    return [json.loads(path.read_text()) for path in sorted(directory.glob("result-*.json"))]


def assert_each_sample_and_step_counts_once(results: list[dict[str, Any]]) -> None:
    """For the paces that add gradients instead of averaging them."""
    assert [(result["counts"], result["steps"]) for result in results] == [([[2.0] * 40] * 2, 40)] * 2
