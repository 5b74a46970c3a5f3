"""A script whose model holds a student, a mean teacher and an unchanged base, and that causes its own faults.

``train`` takes faults such as "kill-1-13": worker 1 dies after it has begun the batch after its 13th step. With
"stop", it presses Ctrl-C there, and the run is resumed. With "late", it dies after the epoch that ends with this step.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tests.support.processes.runner import CommandResult, Runner

NUM_STEPS = 24  # 8 in each epoch, with any number of workers

FAULTS = """
import gc, json, os, pathlib, signal, time

def cause(kind, rank, step):
    try:
        os.rmdir(f"{kind}-{rank}-{step}")
    except FileNotFoundError:
        return
    if kind != "stop":
        os.kill(os.getpid(), signal.SIGKILL)
    info = json.loads(next(pathlib.Path("runs").glob("*/run.json")).read_text())
    os.kill(next(p["pid"] for p in info["processes"] if p["role"] == "front"), signal.SIGINT)
    states = [each for each in gc.get_objects() if type(each).__name__ in ("RunState", "ProxyChannel")]
    while not any(getattr(each, "is_interrupted", 0) or getattr(each, "is_stop_requested", 0) for each in states):
        time.sleep(0.01)

def record(**values):
    # A restarted script could not write with ``open``.
    descriptor = os.open("records.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, json.dumps(values | {"pid": os.getpid()}).encode() + b"\\n")
    os.close(descriptor)
"""
WRAP = """
import paceline
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
"""
SCRIPT = """
import copy, sys
import torch
from torch import nn
from own_faults import cause, record

is_wrapped, update, num_batches = sys.argv[1] == "wrapped", sys.argv[2], 8 * int(sys.argv[3])
torch.manual_seed(0)
student = nn.Linear(4, 2)
model = module = nn.ModuleDict({
    "base": nn.Linear(20_000, 4).requires_grad_(False),
    "student": student,
    "teacher": copy.deepcopy(student).requires_grad_(update == "requires_grad"),
})
module.teacher.num_updates = nn.Parameter(torch.zeros(()), requires_grad=False)
optimizer = torch.optim.Adam(student.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.randn(2 * num_batches, 4), 2)
# WRAP
rank = run.rank if is_wrapped else 0

def describe_teacher():
    return [module.teacher.num_updates.item(), module.teacher.weight.sum().item()]

def update_teacher():
    if update == "load":
        module.load_state_dict(module.state_dict() | {"teacher.weight": student.weight.detach().clone()})
    else:
        module.teacher.weight.data.lerp_(student.weight.data, 0.25)
    module.teacher.num_updates.data += 1

num_steps = 0
for epoch in range(3):
    for batch in loader:
        step = run.step if is_wrapped else num_steps
        teacher = describe_teacher()
        loss = (student(batch) - module.teacher(batch).detach() - 1).square().mean()
        optimizer.zero_grad()
        loss.backward()
        cause("kill", rank, num_steps)
        cause("stop", rank, num_steps)
        optimizer.step()
        num_steps += 1
        if update not in ("epoch", "never"):
            update_teacher()
        loops = is_wrapped and run.worker.script_loops
        if loops and not (loops.is_on_dummy_batch or loops.is_replaying_batches):
            record(rank=rank, step=step, before=teacher, after=describe_teacher())
    if update == "epoch":
        update_teacher()
    cause("late", rank, 8 * (epoch + 1))
state = optimizer.state_dict()["state"][0]
adam = [state["step"].item(), state["exp_avg_sq"].sum().item()]
record(rank=rank, teacher=describe_teacher(), adam=adam, student=student.weight.sum().item())
"""


@dataclass(frozen=True)
class Outcome:
    ended: CommandResult
    checkpoint_file_sizes: dict[str, int]  # at the last stop
    warnings: list[str]  # of the run and its resumes
    steps: list[dict[str, Any]]  # a record of each real step
    results: list[dict[str, Any]]  # by rank


def train(
    runner: Runner,
    options: str,
    faults: Sequence[str] = (),
    *,
    num_workers: int = 1,
    update: str = "data",
    kind: str = "wrapped",
    resume_options: str = "",
) -> Outcome:
    """Trains in a new directory below the runner's."""
    own = Runner(runner.cwd / str(len([*runner.cwd.iterdir()])))
    own.cwd.mkdir()
    own.write("own_faults.py", FAULTS)
    for fault in faults:
        (own.cwd / fault).mkdir()
    workers = [] if "--hosts" in options else [f"--workers={num_workers}"]
    ended = own.run(
        SCRIPT.replace("# WRAP", WRAP if kind == "wrapped" else ""),
        *workers,
        *options.split(),
        args=[kind, update, str(num_workers)],
    )
    file_sizes = {}
    while ended.code == 130:
        file_sizes = {path.name: path.stat().st_size for path in ended.directory.glob("checkpoints/*/*")}
        ended = own.paceline("resume", "--json", *resume_options.split())
    assert ended.code == 0, ended.out + ended.err
    assert not [fault for fault in faults if (own.cwd / fault).exists()], "a fault's place was never reached"
    records = [json.loads(line) for line in (own.cwd / "records.jsonl").read_text().splitlines()]
    results = {record["rank"]: record for record in records if "adam" in record}
    return Outcome(
        ended,
        file_sizes,
        [event["text"] for event in ended.events if event.get("kind") == "alarm"],
        [record for record in records if "step" in record],
        [{key: results[rank][key] for key in ("teacher", "adam", "student")} for rank in sorted(results)],
    )
