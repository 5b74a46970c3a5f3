"""Generates training scripts from the habits of real ones, with a fault at a chosen moment.

A script prints ``RESULT`` and a JSON object with a value for each habit. The same script without the fault is the
oracle.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import dedent, indent
from typing import Any

EPOCHS, SAMPLES, BATCH_SIZE = 4, 96, 8
# What a habit's result depends on: only the data; also which batches each worker gets; also the weights.
DATA, SHARDS, WEIGHTS = range(3)


@dataclass(frozen=True)
class ScriptPattern:
    """Lines for the places of a script. ``S.name`` stands for a variable that outlives an epoch."""

    depends_on: int
    result: str
    setup: str = ""
    before_epoch: str = ""
    before_step: str = ""
    after_step: str = ""
    after_epoch: str = ""

    @property
    def names(self) -> set[str]:
        text = "\n".join([self.setup, self.before_epoch, self.before_step])
        return {
            *re.findall(r"S\.(\w+)", text),
            *re.findall(r"^(\w+) =", text, re.MULTILINE),
            *re.findall(r"\w+\.csv", text),
        }


PATTERNS = {
    "counter": ScriptPattern(DATA, "run.sum(S.step)", "S.step = 0", after_step="S.step += 1"),
    "samples": ScriptPattern(
        DATA,
        "S.sizes",
        "S.sizes = []",
        "seen = 0",
        after_step="seen += len(y)",
        after_epoch="S.sizes.append(run.sum(seen))",
    ),
    "warm_up": ScriptPattern(
        SHARDS,
        "S.rates",
        "S.updates = 0\nS.rates = []",
        before_step="optimizer.param_groups[0]['lr'] = 0.05 * min(1, (S.updates + 1) / 20)",
        after_step="S.updates += 1",
        after_epoch="S.rates.append(0.05 * min(1, S.updates / 20))",
    ),
    "mean_over_enumerate": ScriptPattern(
        SHARDS,
        "S.means",
        "S.means = []",
        "total = 0.0",
        after_step="total += y.mean().item()",
        after_epoch="S.means.append(total / (i + 1))",
    ),
    "running_loss": ScriptPattern(
        WEIGHTS,
        "S.epoch_losses",
        "S.epoch_losses = []",
        "running = torch.zeros(())",
        after_step="running += loss.detach()",
        after_epoch="S.epoch_losses.append(running.item())",
    ),
    "meter": ScriptPattern(
        SHARDS,
        "S.meters",
        "S.meter = Meter()\nS.meters = collections.defaultdict(list)",
        "S.meter.reset()",
        after_step="S.meter.add(y.sum().item(), len(y))",
        after_epoch="S.meters['mean'].append(S.meter.total / max(S.meter.count, 1))",
    ),
    "history": ScriptPattern(
        WEIGHTS,
        "[dataclasses.asdict(row) for row in S.history]",
        "S.history = []",
        after_epoch="if run.is_main:\n    S.history.append(Row(epoch, score(model)))",
    ),
    "best_weights": ScriptPattern(
        DATA,
        "score(load(model, S.best_weights)) == S.best",
        "S.best = float('inf')\nS.best_weights = None",
        after_epoch="if (now := score(model)) + 99 * epoch < S.best:\n"
        "    S.best, S.best_weights = now, copy.deepcopy(model.state_dict())",
    ),
    "early_stopping": ScriptPattern(
        WEIGHTS,
        "[S.stopper.bad, S.stopper.best, score(S.stopper.model)]",
        "S.stopper = Stopper()",
        after_epoch="S.stopper(run.mean(score(model)) + 99 * (epoch > 1), model)",
    ),
    "average": ScriptPattern(
        WEIGHTS,
        "score(S.average)",
        "S.average = copy.deepcopy(model)",
        after_step="for mean, new in zip(S.average.parameters(), model.parameters()):\n"
        "    mean.data.lerp_(new.data, 0.1)",
    ),
    "generators": ScriptPattern(
        SHARDS,
        "[S.noise.random(), S.dice.random(), next(S.ticket)]",
        "S.noise = np.random.default_rng(run.rank)\nS.dice = random.Random(1)\nS.ticket = itertools.count()",
        before_step="x = x + 0.1 * float(S.noise.normal()) * S.dice.random() + 0 * next(S.ticket)",
    ),
    "closure": ScriptPattern(SHARDS, "S.tick()", "S.tick = counting()", after_step="S.tick()"),
    "log": ScriptPattern(
        DATA,
        "open('log.csv').read() if run.is_main else ''",
        "S.saves = run.is_main\nif S.saves:\n    S.log = open('log.csv', 'w')\n    S.log.write('epoch\\n')",
        after_epoch="if S.saves:\n    print(epoch, file=S.log, flush=True)",
    ),
}

_TOP = f"""
import collections, copy, dataclasses, itertools, json, os, random, signal, sys
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import paceline

run = paceline.init()
torch.manual_seed(0)
X = torch.randn({SAMPLES}, 4)
Y = X.sum(1, keepdim=True)

class Meter:
    def reset(self):
        self.total, self.count = 0.0, 0
    def add(self, total, count):
        self.total += total
        self.count += count

@dataclasses.dataclass
class Row:
    epoch: int
    score: float

class Stopper:
    best, bad, model = float("inf"), 0, None
    def __call__(self, value, model):
        if value < self.best:
            self.best, self.bad, self.model = value, 0, copy.deepcopy(model)
        else:
            self.bad += 1

def counting():
    count = 0
    def tick():
        nonlocal count
        count += 1
        return count
    return tick

def score(model):
    with torch.no_grad():
        return nn.functional.mse_loss(model[1](X), Y).item()

def load(model, weights):
    copied = nn.Sequential(nn.Identity(), nn.Linear(4, 1))
    copied.load_state_dict(weights)
    return copied

def fault(place):
    kind, rank, step, where = sys.argv[1:]
    if where == place and run.rank == int(rank) and run.step >= int(step) and not os.path.exists("struck"):
        os.close(os.open("struck", os.O_CREAT))
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os.kill(int(open("launcher").read()), signal.SIGINT)
        while not paceline.core.process.process_context.current_context.run_state.is_interrupted:
            os.sched_yield()

def build():
    model = nn.Sequential(nn.Dropout(0.1), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    return run.wrap(model, optimizer, DataLoader(TensorDataset(X, Y), {BATCH_SIZE}, shuffle=True))
"""
_EPOCH = """
{before_epoch}
i = 0
for i, (x, y) in enumerate(loader):
{before_step}
    fault("before")
    loss = nn.functional.mse_loss(model(x), y)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    fault("after")
{after_step}
fault("between")
{after_epoch}
"""
# Where the loop stands, and how ``S.`` is written there.
FORMS = {
    "module": ("", "model, optimizer, loader = build()\n{setup}\nfor epoch in range({epochs}):\n{epoch_1}\n{end}"),
    "function": (
        "",
        "def main():\n    model, optimizer, loader = build()\n{setup_1}\n"
        "    for epoch in range({epochs}):\n{epoch_2}\n{end_1}\nmain()",
    ),
    "class": (
        "self.",
        "class Trainer:\n    def __init__(self, model):\n{setup_2}\n"
        "    def epoch(self, epoch, model, optimizer, loader):\n{epoch_2}\n"
        "    def report(self, model):\n{end_2}\n"
        "parts = build()\ntrainer = Trainer(parts[0])\nfor epoch in range({epochs}):\n"
        "    trainer.epoch(epoch, *parts)\ntrainer.report(parts[0])",
    ),
    "folds": (
        "",
        "model = nn.Sequential(nn.Dropout(0.1), nn.Linear(4, 1))\n{setup}\nfor fold in range(2):\n"
        "    model, optimizer, loader = build()\n    for epoch in range({epochs} // 2):\n{epoch_2}\n{end}",
    ),
}
FAULT_POINTS = ("before", "after", "between")


def generate_script(form: str, habits: Sequence[str]) -> str:
    prefix, template = FORMS[form]

    def lines(place: str, depth: int = 0) -> str:
        return indent("\n".join(getattr(PATTERNS[name], place) for name in habits) + "\npass", "    " * depth)

    epoch = _EPOCH.format(
        **{place: lines(place) for place in ("before_epoch", "after_epoch")},
        **{place: lines(place, 1) for place in ("before_step", "after_step")},
    )
    results = "".join(f"{name!r}: {PATTERNS[name].result}, " for name in habits)
    end = f"result = {{{results}'weights': score(model)}}\nif run.is_main:\n    print('RESULT', json.dumps(result))"
    parts = {"setup": lines("setup"), "epoch": epoch, "end": end}
    parts |= {f"{name}_{depth}": indent(text, "    " * depth) for name, text in parts.items() for depth in (1, 2)}
    return dedent(_TOP) + re.sub(r"\bS\.", prefix, template.format(epochs=EPOCHS, **parts))


@dataclass(frozen=True)
class Case:
    form: str
    habits: tuple[str, ...]
    rank: int
    step: int
    place: str

    @staticmethod
    def from_seed(seed: int, workers: int) -> Case:
        rng = random.Random(seed)
        habits = tuple(name for name in PATTERNS if rng.random() < 0.7)
        steps = EPOCHS * SAMPLES // BATCH_SIZE // workers
        return Case(
            rng.choice([*FORMS]),
            habits,
            rng.randrange(workers),
            rng.randrange(1, steps * 3 // 4),
            rng.choice(FAULT_POINTS),
        )

    @property
    def script(self) -> str:
        return generate_script(self.form, self.habits)

    def arguments(self, fault: str) -> list[str]:
        """``fault``: "kill", "stop", or "" for none."""
        return [fault or "none", str(self.rank), str(self.step), self.place if fault else "nowhere"]

    def differing(self, result: dict[str, Any], oracle: dict[str, Any], most: int) -> list[str]:
        """Returns the habits with another result than the oracle's, of those that depend on ``most`` at most."""
        return [name for name in self.habits if PATTERNS[name].depends_on <= most and result[name] != oracle[name]]


def parse_result(output: str) -> dict[str, Any]:
    matches = re.findall(r"RESULT (\{.*\})", output)
    assert matches, f"no result in:\n{output}"
    return dict(json.loads(matches[-1]))


def names_in_warnings(warnings: str) -> set[str]:
    """Returns the variables and files that warnings and notes name as not restored exactly."""
    reasons = re.findall(r"may differ from an uninterrupted run in .*\nwhy: +(.*)", warnings)
    reasons += re.findall(r"may print other values of (.*) than an uninterrupted run", warnings)
    return set(
        re.findall(
            r"\w+(?:\.csv)?", " ".join(part.partition(":")[0] for reason in reasons for part in reason.split("; "))
        )
    )
