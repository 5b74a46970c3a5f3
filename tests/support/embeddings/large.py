"""A script that fills its tables with many rows, and trains them for 24 steps. Unless STEP is 0, worker 1 kills the
launcher and so the run, once: at that step or later, when a checkpoint is on disk.

large.py ROWS STEP
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import paceline
from benchmarks.workloads.deepfm import ClickData, train_step
from benchmarks.workloads.row_trainings import wrap_filled

run, (rows, kill_step) = paceline.init(), map(int, sys.argv[1:])
model, optimizer, loader = wrap_filled(run, ClickData(rows, 2, 64), 48)
for batch in loader:
    train_step(model, optimizer, batch)
    if run.step == kill_step and run.rank == 1 and not Path("killed").exists():
        while not any(run.directory.glob("checkpoints/step-*")):
            time.sleep(0.1)
        Path("killed").touch()
        os.kill(json.loads((run.directory / "run.json").read_text())["processes"][0]["pid"], signal.SIGKILL)
if run.is_main:
    with torch.no_grad():
        outputs = model(*batch[:2]).tolist()
    result = {"rows": [len(table.window.row_source) for table in model.tables], "outputs": outputs}
    Path("result.json").write_text(json.dumps(result))
