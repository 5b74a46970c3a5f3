"""A script that evaluates within and after its epochs, and in which one worker dies."""

from __future__ import annotations

import json
from pathlib import Path

# Arguments: the rank that dies, where it dies, and variants of the script.
EVALUATING_SCRIPT = """
import json, os, signal, sys

import torch
from torch.utils.data import DataLoader

import paceline

victim, where, *variants = sys.argv[1:]


def may_die(here):
    if (str(run.rank), here, epoch) == (victim, where, 1) and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)


def evaluate(place):
    samples = []
    with torch.set_grad_enabled("grad" in variants):
        for index, batch in enumerate(train if "same" in variants else valid):
            samples += batch.tolist()
            if index == 1:
                may_die(place)
            if index == 3 and "break" in variants:
                break
    may_die(place + "-sum")
    count = run.sum(len(samples))
    mean = run.mean(sum(samples) / len(samples), weight=len(samples))
    batch_size = 2.0 if "same" in variants else run.mean(len(samples) / len(valid))
    results.append([count, round(mean, 6), batch_size, len(set(run.gather(samples)))])


run = paceline.init()
weight = torch.nn.Parameter(torch.zeros(()))
valid = list(torch.arange(72).split(2)) if "list" in variants else DataLoader(range(72), 2)
optimizer, train, valid = run.wrap(torch.optim.SGD([weight], 0.1), DataLoader(range(72), 2), valid)
if "len" in variants:
    num_batches = len(valid)
results = []
for epoch in range(3):
    for index, batch in enumerate(train):
        (weight * batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if index == 3:
            may_die("training")
        if index == 15:
            may_die("late")
        if index % 3 == 2:
            evaluate("within")
    evaluate("after")
with open(f"results-{run.rank}", "w") as file:
    json.dump(results, file)
"""
WHOLE_RESULT = (72, 35.5, 2.0, 72)


def distinct_results(directory: Path) -> set[tuple[float, ...]]:
    """Returns what the evaluations gave on all workers that came to the script's end."""
    assert (directory / "died").exists()
    return {tuple(result) for path in directory.glob("results-*") for result in json.loads(path.read_text())}
