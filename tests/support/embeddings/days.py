"""A script that trains on the data of some days. Its result does not depend on the number of workers.

    days.py DAYS OPTIMIZER [from=PATH] [batches=N] [kill=STEP] [stop=STEP]

``from``: begins with ``load_model``. ``batches``: uses only the first N. ``kill``: worker 0 kills itself once.
``stop``: Ctrl-C once. Writes the model's state to ``result.safetensors``.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import nn

import paceline

STEPS_PER_DAY = 12


class DailyModel(nn.Module):
    def __init__(self, width=3, dtype=torch.float64):
        super().__init__()
        self.users = paceline.Embedding(width, expire=9, dtype=dtype)
        self.films = paceline.EmbeddingBag(2, admit=3, distinct_ids=1000, dtype=torch.float64)
        self.top = nn.Linear(width + 2, 1, dtype=torch.float64)

    def forward(self, ids):
        return self.top(torch.cat([self.users(ids[:, 0]), self.films(ids[:, 1:])], 1))


def build(optimizer_name, seed):
    torch.manual_seed(seed)
    model = DailyModel()
    return model, getattr(torch.optim, optimizer_name)(model.parameters(), lr=0.05)


def batches(days, workers=1):
    """Returns each step's 12 samples, as one batch for each worker."""
    steps = [
        torch.randint(200, (STEPS_PER_DAY, 12, 3), generator=torch.Generator().manual_seed(int(day))) for day in days
    ]
    return [part * 0x1234_5678_9ABC_DE for step in torch.cat(steps) for part in step.chunk(workers)]


def step(model, optimizer, ids):
    optimizer.zero_grad()
    (model(ids) - ids[:, :1] % 3).square().mean().backward()
    optimizer.step()


def train(model, optimizer, days):
    for ids in batches(days):
        step(model, optimizer, ids)
    return model


def sorted_state(model):
    """Returns the model's ``state_dict()`` with rows in the order of their ids, and without times."""
    state = {name: value for name, value in model.state_dict().items() if not name.endswith("time")}
    for table in ("users", "films"):
        order = state[f"{table}.ids"].argsort()
        state |= {f"{table}.{key}": state[f"{table}.{key}"][order] for key in ("ids", "weight", "count", "last_step")}
    return state


def assert_equals_one_run(state, days, optimizer_name):
    """``state``: a ``sorted_state``, or the directory in which the script has run."""
    found = load_file(state / "result.safetensors") if isinstance(state, Path) else state
    torch.testing.assert_close(found, sorted_state(train(*build(optimizer_name, 1), days)), rtol=0, atol=1e-12)


def main():
    run, options = paceline.init(), dict(word.split("=") for word in sys.argv[3:])
    model, optimizer = build(sys.argv[2], int(sys.argv[1][0]))
    if "from" in options:
        paceline.load_model(model, options["from"], optimizer)
    data = batches(sys.argv[1], run.num_workers)[: int(options.get("batches", 1000))]
    model, optimizer, loader = run.wrap(model, optimizer, data)
    for ids in loader:
        step(model, optimizer, ids)
        for fault in ("kill", "stop"):
            if options.get(fault) == str(run.step) and run.rank == 0 and not Path(fault).exists():
                Path(fault).touch()
                launcher = json.loads((run.directory / "run.json").read_text())["processes"][0]["pid"]
                os.kill(*((os.getpid(), signal.SIGKILL) if fault == "kill" else (launcher, signal.SIGINT)))
    if run.rank == run.num_workers - 1:  # so that a remote worker is likely to end last
        save_file(sorted_state(model), "result.safetensors")


if __name__ == "__main__":
    main()
