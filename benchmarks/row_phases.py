"""Where does a step of ``benchmarks.rows`` spend its time? Prints the milliseconds of each phase, with quartiles.

    python -m benchmarks.row_phases torch-sync paceline-sync torch-one-process paceline-one-process

The job has 26 tables of 20,000 rows, and computed ids. The ways run one after the other, so compare their speeds with
``benchmarks.rows``. In a run, the times are worker 0's, and include its waiting for the other worker.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

import paceline
from benchmarks.workloads.deepfm import IDS, ClickData
from benchmarks.workloads.row_trainings import WAYS, prepare_one_process, prepare_worker
from paceline.system.allocator import retain_freed_memory

_DATA = ClickData(IDS * 20_000, IDS, 16, modulus=20_000)
_PHASES = ("batch", "lookups", "other forward", "backward", "step")
_WARM_UP_STEPS = 20
_STEPS = 150


def _time_phases(model: Any, optimizer: Any, loader: Any) -> str:
    """Trains, and returns the columns of one line."""
    moments = list[float]()
    look_up = model.look_up

    def timed_look_up(ids: Any) -> Any:
        rows = look_up(ids)
        moments.append(time.perf_counter())
        return rows

    model.look_up = timed_look_up
    batches = iter(loader)
    moments.append(time.perf_counter())
    for _ in range(_WARM_UP_STEPS + _STEPS):
        ids, numbers, clicks = next(batches)
        moments.append(time.perf_counter())
        loss = nn.functional.binary_cross_entropy_with_logits(model(ids, numbers), clicks)
        moments.append(time.perf_counter())
        loss.backward()
        moments.append(time.perf_counter())
        optimizer.step()
        optimizer.zero_grad()
        moments.append(time.perf_counter())
    times_ms = 1000 * np.diff(moments).reshape(-1, len(_PHASES))[_WARM_UP_STEPS:]
    quartiles = np.percentile(times_ms, [25, 50, 75], axis=0).T
    return "".join(f"{middle:.2f} ({low:.2f}..{high:.2f})".rjust(22) for low, middle, high in quartiles)


def _time_worker(rank: int, way: str, path: str) -> None:
    columns = _time_phases(*prepare_worker(WAYS[way], _DATA))
    if rank == 0:
        Path(path).write_text(columns, encoding="utf-8")


def _time_run(way: str) -> str:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "columns")
        options: dict[str, Any] = {"threads": 1, "checkpoint_every": "never", "check_first_step": "off"}
        options |= {"pace": WAYS[way].pace, "run_dir": Path(directory, "run")}
        paceline.launch(_time_worker, (way, str(path)), watch=lambda _: None, **options)
        return path.read_text(encoding="utf-8")


def main(ways: list[str]) -> None:
    if not ways or not WAYS.keys() >= set(ways):
        sys.exit(f"error: name some of these ways: {' '.join(WAYS)}")
    retain_freed_memory(os.environ)
    print(f"{'':22}" + "".join(phase.rjust(22) for phase in _PHASES))
    for way in ways:
        is_run = WAYS[way].kind == "paceline"
        columns = _time_run(way) if is_run else _time_phases(*prepare_one_process(WAYS[way], _DATA))
        print(f"{way:22}{columns}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
