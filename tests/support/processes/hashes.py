"""Trains one script with ``--batches-per-step`` while workers die, come and leave at random, and the run is resumed.

Whatever happens, all workers must end with the hash of one undisturbed worker. ``make soak`` runs it for long.
"""

from __future__ import annotations

import random
import signal
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.support.processes.runner import CommandResult, Runner

# Has what depends on the worker without the option: dropout, augmentations, batch norm, clipping, schedules.
SCRIPT = """
import hashlib, json, os, random, signal, subprocess, sys, threading

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import paceline

kind, kills, scales, seed = sys.argv[1].split("+"), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
EPOCHS, SAMPLES = 4, 406
luck = random.Random(f"{seed} {os.getpid()}")


def take(what, most):
    for number in range(most):
        try:
            os.close(os.open(run.directory / f"{what}-{number}", os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            continue
        return True
    return False


def kill(role):
    processes = json.loads((run.directory / "run.json").read_text())["processes"] if role else []
    pids = {one["rank"]: one["pid"] for one in processes if one["role"] == role}
    for pid in sorted(pids.values(), key=lambda pid: pid == os.getpid()) or [os.getpid()]:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            pass


def disturb(chance):
    if luck.random() < chance and (run.rank or "remote" not in kind) and take("kill", kills):
        has_checkpoint = any((run.directory / "checkpoints").glob("step-*"))
        roles = ["worker"] * ("all" in kind) + ["server", "", ""] + ["front"] * ("front" in kind and has_checkpoint)
        timer = threading.Timer(luck.random() * 0.004, kill, (luck.choice(roles),))
        timer.daemon = True
        timer.start()
    if luck.random() < chance and take("scale", scales):
        command = [sys.executable, "-m", "paceline", "scale", str(run.directory), "--workers", str(luck.randint(1, 5))]
        asking = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        threading.Thread(target=asking.communicate, daemon=True).start()


class Noisy(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return inputs[index] + 0.1 * (torch.rand(8) + random.random() + np.random.rand()), labels[index]


torch.manual_seed(0)  # torchrun sets no seed before the script
inputs = torch.randn(SAMPLES, 8)
labels = (inputs[:, :3].sum(1) > 0).long()
processes = dict(num_workers=2, multiprocessing_context="fork") if "processes" in kind else dict()
loader = DataLoader(Noisy(), batch_size=4, shuffle=True, **processes)
checks = DataLoader(TensorDataset(inputs, labels), batch_size=64)
model = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run = paceline.init()
model, optimizer, loader, checks = run.wrap(model, optimizer, loader, checks)
if "epochs" in kind:
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
else:
    schedule = run.wrap(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader)))
has_trained = False
for epoch in range(EPOCHS):
    model.train()
    for x, y in loader:
        has_trained |= len(loader) > 1
        disturb(0.015)
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.7)
        optimizer.step()
        if "epochs" not in kind:
            schedule.step()
    if "evaluates" in kind:
        model.eval()
        disturb(0.1)
        with torch.no_grad():
            run.sum(sum(int((model(x).argmax(1) == y).sum()) for x, y in checks))
    if "epochs" in kind:
        schedule.step()
values = b"".join(one.numpy().tobytes() for one in model.state_dict().values())
if run.is_main or has_trained:  # a worker may be added too late
    with open(run.directory / "hashes", "a") as file:
        file.write(hashlib.sha256(values).hexdigest() + "\\n")
"""
PER_STEP = ("--batches-per-step", "4", "--check-first-step", "off")
# A run may end with this error: all workers were lost before the schedule had shown how it steps.
SCHEDULE_LOST_ERROR = "all workers were lost right after their first step"


@dataclass(frozen=True)
class Disturbance:
    """``kind``: words that the script looks for. ``kills``, ``scales``: at most so many."""

    kind: tuple[str, ...] = ()
    options: tuple[str, ...] = ("--workers", "1")
    kills: int = 0
    scales: int = 0
    seed: int = 0

    @staticmethod
    def from_seed(seed: int) -> Disturbance:
        rng = random.Random(seed)
        kind = [word for word in ("epochs", "evaluates", "all", "front") if rng.random() < 0.5]
        kind += ["processes"] * (rng.random() < 0.15)
        workers = rng.randint(1, 5)
        options = ["--workers", str(workers), "--checkpoint-every", "7"] + ["--servers", "2"] * (rng.random() < 0.2)
        options += ["--audit", "0.2"] * (workers > 1 and rng.random() < 0.3)
        if workers > 2 and rng.random() < 0.2 and "--servers" not in options:  # workers are lost for good
            kind = [word for word in kind if word not in ("all", "front")]
            return Disturbance(tuple(kind), (*options, "--restarts", "0", "--min-workers", "1"), workers - 1, 0, seed)
        return Disturbance(tuple(kind), (*options, "--restarts", "1000"), rng.randint(1, 6), rng.randint(0, 2), seed)

    @property
    def undisturbed(self) -> Disturbance:
        return Disturbance(("epochs",) * ("epochs" in self.kind))


def train(directory: Path, disturbance: Disturbance) -> tuple[set[str], Counter[str]]:
    """Returns the hashes with which workers have ended, and how often what has happened."""
    directory.mkdir(parents=True, exist_ok=True)
    runner, rng, happened = Runner(directory), random.Random(disturbance.seed), Counter[str]()
    try:
        arguments = ["+".join(disturbance.kind), str(disturbance.kills), str(disturbance.scales), str(disturbance.seed)]
        ended: CommandResult = runner.run(SCRIPT, *PER_STEP, *disturbance.options, args=arguments)
        while ended.code == -signal.SIGKILL:
            happened["resumed"] += 1
            (ended.directory / "hashes").unlink(missing_ok=True)
            ended = runner.paceline("resume", "--json", "--workers", str(rng.randint(2, 5)), str(ended.directory))
    finally:
        runner.close()
    if SCHEDULE_LOST_ERROR in ended.err:
        return set(), Counter(refused=1)
    assert ended.code == 0, ended.err[-2000:]
    happened.update(str(event["kind"]) for event in ended.events if event.get("kind") in ("died", "join"))
    return set((ended.directory / "hashes").read_text().split()), happened
