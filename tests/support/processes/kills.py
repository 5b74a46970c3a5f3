"""A job whose parameters count how often each sample was trained on, and whose processes kill themselves at random.

What it is worth: whoever dies, whenever, every sample counts exactly once an epoch. Run for long by ``make soak``.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from tests.support.processes.runner import CommandResult, Runner

# Where servers can import it.
COUNTING_MODULE = """
import torch
from torch.utils.data import DataLoader, TensorDataset


class Counting(torch.optim.Optimizer):
    '''Adds one wherever the gradient is not zero, whatever it was divided by.'''

    def __init__(self, params):
        super().__init__(params, {})

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.data.add_((parameter.grad != 0).to(parameter.dtype))


def job(samples, size=4, **options):
    '''Parameters that count, their optimizer, and a loader of the samples' numbers.'''
    counts = torch.nn.Parameter(torch.zeros(samples, dtype=torch.float64))
    loader = DataLoader(TensorDataset(torch.arange(samples)), batch_size=size, **options)
    return counts, Counting([counts]), loader


def mark(counts, numbers):
    '''The gradient of a batch.'''
    counts.grad = torch.zeros_like(counts)
    counts.grad[numbers] = 1.0
"""

# Counts on and on.
ENDLESS_COUNT_SCRIPT = """
from counting import job, mark

import paceline

run = paceline.init()
counts, optimizer, loader = job(64)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(10**9):
    for (numbers,) in loader:
        mark(counts, numbers)
        optimizer.step()
    if epoch == 0 and run.is_main:
        print("it trains", flush=True)
"""

# Worker 0 writes how often each sample was counted. A process dies up to two milliseconds after it drew its lot: in its
# step, under the lock, in its loader, or where it waits.
SCRIPT = """
import json
import os
import random
import signal
import subprocess
import sys
import threading

from counting import job, mark

import paceline

samples, epochs, kills = int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
chance, seed, launcher, wishes = float(sys.argv[4]), sys.argv[5], "launcher" in sys.argv, "wishes" in sys.argv
luck = random.Random(f"{seed} {os.getpid()}")


def take_one():
    for number in range(kills):
        try:
            os.close(os.open(run.directory / f"kill-{number}", os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            continue
        return number + 1
    return 0


def other(*roles):
    # The pid of one of these, if there is any; the last of each role and rank.
    processes = json.loads((run.directory / "run.json").read_text())["processes"]
    pids = {(p["role"], p["rank"]): p["pid"] for p in processes if p["role"] in roles}
    return luck.choice(list(pids.values())) if pids else None


def kill(pid):
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass  # another has been faster


def wish():
    # For another number of servers; worker 0 does not wait for the answer.
    servers = str(luck.randint(1, 4))
    command = [sys.executable, "-m", "paceline", "scale", str(run.directory), "--servers", servers]
    subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def draw_lots():
    if wishes and run.rank == 0 and luck.random() < 0.01:
        wish()
    if luck.random() < chance and (lot := take_one()):
        victim = None
        if launcher and lot % 4 == 0 and any((run.directory / "checkpoints").glob("step-*")):
            victim = other("front")
        elif luck.random() < 0.5:
            victim = other("server")
        timer = threading.Timer(luck.random() * 0.002, kill, (victim or os.getpid(),))
        timer.daemon = True
        timer.start()


run = paceline.init()
counts, optimizer, loader = job(samples, shuffle=True)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(epochs):
    steps = 0
    for (numbers,) in loader:
        mark(counts, numbers)
        draw_lots()
        optimizer.step()
        run.log(steps=steps)  # no loss, of which a picture would be drawn
        steps += 1
    assert steps, "a loop must not find an epoch empty"
if run.is_main:
    (run.directory / "counts.json").write_text(json.dumps(counts.detach().tolist()))
"""

AVERAGED_MODULE = """
import random

import torch


class AveragedCounts:
    '''Counts at ``--pace local``, where the average scales each worker's step by an unknown weight w.

    A step adds (1, u, u * u) with a new random u. The weighted variance of u is 0 only if one step has added to it.
    '''

    def __init__(self, samples, epochs):
        self.moments = torch.nn.Parameter(torch.zeros(epochs, samples, 3, dtype=torch.float64))
        self.optimizer = torch.optim.SGD([self.moments], lr=1.0, maximize=True)

    def mark(self, epoch, numbers):
        u = random.SystemRandom().random()
        self.moments.grad = torch.zeros_like(self.moments)
        self.moments.grad[epoch, numbers] = torch.tensor([1, u, u * u], dtype=torch.float64)

    def counts(self):
        '''In how many epochs each sample was trained on exactly once.'''
        weight, first, second = self.moments.detach().unbind(2)
        return (second / weight - (first / weight) ** 2 < 1e-12).sum(0)
"""

# The same job at ``--pace local``.
AVERAGED_SCRIPT = "from averaged import AveragedCounts\n" + (
    SCRIPT.replace("run = paceline.init()\n", "run = paceline.init()\naveraged = AveragedCounts(samples, epochs)\n")
    .replace("run.wrap(optimizer,", "run.wrap(averaged.optimizer,")
    .replace("mark(counts, numbers)", "averaged.mark(epoch, numbers)")
    .replace("counts.detach()", "averaged.counts()")
)

# At ``--pace overlap``, it also lists the samples that are missing. Each worker that dies leaves a list of its batches.
OVERLAP_SCRIPT = AVERAGED_SCRIPT.replace(
    "        draw_lots()\n",
    """\
        with open(run.directory / f"batches-{os.getpid()}", "a") as file:
            print([run.rank, run.step, [[epoch, number] for number in numbers.tolist()]], file=file)
        draw_lots()
""",
).replace(
    "if run.is_main:\n",
    """\
(run.directory / f"batches-{os.getpid()}").unlink(missing_ok=True)
if run.is_main:
    (run.directory / "missing.json").write_text(json.dumps((averaged.moments[..., 0] == 0).nonzero().tolist()))
""",
)


def _read_batches_before_deaths(directory: Path, period: int) -> Iterator[list[list[list[int]]]]:
    """Yields each dead worker's last ``2 * period`` batches, including those of its rank from before a resume."""
    paths = sorted(directory.glob("batches-*"), key=lambda path: path.stat().st_mtime_ns)
    earlier = {}
    for path in paths:
        whole_lines = path.read_text().split("\n")[:-1]  # a kill can cut the last one, before its step
        if records := [json.loads(line) for line in whole_lines]:
            rank, first_step, _ = records[0]
            inherited = [earlier.get((rank, step), []) for step in range(first_step - period, first_step)]
            yield [*inherited, *(batch for _, _, batch in records)][-2 * period :]
            earlier |= {(rank, step): batch for _, step, batch in records}


def read_counts(ended: CommandResult, pace: str) -> list[float]:
    """Returns in how many epochs each sample has counted once. At ``overlap:H``, a death may cost H of that worker's
    batches, which come before the H or fewer that are trained again. These count too."""
    counts: list[float] = json.loads((ended.directory / "counts.json").read_text())
    if pace.startswith("overlap:"):
        period = int(pace.split(":")[1])
        missing = json.loads((ended.directory / "missing.json").read_text())
        allowed = set()
        for batches in _read_batches_before_deaths(ended.directory, period):
            lost = [batch for batch in batches if any(each in missing for each in batch)][:period]
            allowed |= {tuple(each) for batch in lost for each in batch if each in missing}
        for _, sample in allowed:
            counts[sample] += 1
    return counts


def run(
    runner: Runner,
    *options: str,
    samples: int,
    epochs: int,
    kills: int,
    chance: float,
    seed: int,
    launcher: bool = False,
    scale_servers: bool = False,
) -> CommandResult:
    """``launcher``: it may die too once there is a checkpoint, and then the run; ``scale_servers``: servers come and
    leave all the time, up to four."""
    runner.write("counting.py", COUNTING_MODULE)
    arguments = [str(samples), str(epochs), str(kills), str(chance), str(seed)]
    arguments += ["launcher"] * launcher + ["wishes"] * scale_servers
    runner.write("averaged.py", AVERAGED_MODULE)
    words = {option.partition(":")[0] for option in options}
    script = OVERLAP_SCRIPT if "overlap" in words else AVERAGED_SCRIPT if "local" in words else SCRIPT
    return runner.run(script, "--restarts", "1000", *options, args=arguments)
