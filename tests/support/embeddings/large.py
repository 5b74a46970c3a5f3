"""A script that fills its tables with many rows and trains them. Worker 1 presses Ctrl-C once, at step STOP.

large.py ROWS BATCHES STOP
"""

import json
import os
import signal
import sys
from pathlib import Path

import paceline
from benchmarks.deepfm import ClickData, train_step
from benchmarks.row_trainings import wrap_filled

run, (rows, batches, stop) = paceline.init(), map(int, sys.argv[1:])
model, optimizer, loader = wrap_filled(run, ClickData(rows, 2, 64), batches)
for batch in loader:
    train_step(model, optimizer, batch)
    if run.step == stop and run.rank == 1:
        os.kill(json.loads((run.directory / "run.json").read_text())["processes"][0]["pid"], signal.SIGINT)
if run.is_main:
    Path("result.json").write_text(json.dumps([len(table.window.row_source) for table in model.tables]))
