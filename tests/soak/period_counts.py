"""Counts the samples of a run with local steps, whose averages weigh each sample differently.

Each machine marks the samples that it trains on in a column of its own. The marks are float64, which no codec rounds.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

BATCH_SIZE = 4
_ROUNDING_ERROR = 1e-6
# Like ``COUNTING_SCRIPT``, it logs its steps to ``steps-MACHINE``, and ends once the file ``end`` exists.
SCRIPT = f"""
import itertools, os, sys, time
import torch, paceline

board, machine = sys.argv[1].removeprefix("at:"), int(os.uname().nodename[-1])
run = paceline.init()
marks, end = torch.zeros(600, 4, dtype=torch.float64), torch.zeros(1, dtype=torch.float64)
model = torch.nn.ParameterDict({{"marks": marks, "end": end, "large": torch.zeros(300_000)}})
optimizer = torch.optim.Adam(model.parameters(), lr=1.0, betas=(0.0, 0.0), eps=1e-20)
loader = torch.utils.data.DataLoader(torch.arange(600), batch_size={BATCH_SIZE}, shuffle=True)
model, optimizer, loader = run.wrap(model, optimizer, loader)
steps = open(f"{{board}}/steps-{{machine}}", "a", buffering=1)
for epoch in itertools.count(1):
    num_steps = 0
    for numbers in loader:
        time.sleep(0.05)  # stands for the computing of a larger model
        before = model["marks"].sum().item()
        loss = -model["marks"][numbers, machine].sum() - os.path.exists(f"{{board}}/end") * model["end"].sum()
        optimizer.zero_grad()
        (loss + model["large"] @ torch.randn(300_000)).backward()
        optimizer.step()
        if model["marks"].sum().item() != before:
            num_steps += 1
            steps.write(f"{{time.time()}} {{run.step}}\\n")
    if num_steps > 1 and run.step:  # not in an epoch that a restarted script only replays
        with open(f"{{board}}/marks-{{epoch:06}}-{{time.time_ns()}}", "wb") as file:
            file.write(model["marks"].detach().numpy().tobytes())
    if model["end"].item():
        break
"""


def count_errors(directory: Path) -> tuple[int, int, int]:
    """Returns the number of compared epochs, and how many of their samples no machine, or several, have trained on."""
    paths = [path for path in sorted(directory.glob("marks-*"), reverse=True) if path.stat().st_size]
    snapshots = [(int(path.name.split("-")[1]), np.fromfile(path).reshape(-1, 4)) for path in paths]
    later_epoch, later = snapshots[0]
    counts = []
    for epoch, marks in snapshots:
        # A machine that is cut off trains a model of its own, with marks that the final model lacks.
        if epoch < later_epoch and (later - marks).min() > -_ROUNDING_ERROR:
            counts += [(later - marks > _ROUNDING_ERROR).sum(1)] * (epoch + 1 == later_epoch)
            later_epoch, later = epoch, marks
    return len(counts), int((np.array(counts) == 0).sum()), int((np.array(counts) > 1).sum())
