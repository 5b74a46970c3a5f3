"""How long does each way to start a training take, from the command to its end, next to ``python train.py``?

    python -m benchmarks.commands [--jobs small,large] [--rounds 3]

All train the same MLP on the same samples, with a total batch of 128, on this machine's cores. The commands take turns.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.loss_report import format_range
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.teams import ROOT
from paceline.system.host_identity import describe_processor

WIDTH_AND_STEPS_BY_JOB = {"small": (256, 2000), "large": (2048, 80)}  # 1 MB and 68 MB
_BATCH_SIZE = 128


def list_commands(width: int, num_steps: int) -> dict[str, str]:
    """Returns the arguments of ``python``, in the order in which they must run."""
    whole, half = (f"{width} {num_steps * _BATCH_SIZE} {size}" for size in (_BATCH_SIZE, _BATCH_SIZE // 2))
    run = "-m paceline run --workers"
    stop_halfway = f"--steps {num_steps // 2} --checkpoint-every {num_steps // 2}"
    return {
        "`python train.py`": f"train.py loop {whole}",
        "`run --workers 1`": f"{run} 1 train.py loop {whole}",
        "`run --workers 2`": f"{run} 2 train.py loop {half}",
        "`launch`": f"train.py launch {half}",
        "`fit`": f"train.py fit {half}",
        "`run --layout pipeline:2`": f"{run} 1 --layout pipeline:2 train.py loop {whole}",
        "`run --servers 1`": f"{run} 2 --servers 1 train.py loop {half}",
        "the first half, with a checkpoint": f"{run} 2 {stop_halfway} train.py loop {half}",
        "`resume` for the second half": f"-m paceline resume --steps {num_steps}",
        "`runs list`": "-m paceline runs list",
        "`runs show`": "-m paceline runs show",
    }


def time_command(arguments: str, directory: str) -> float:
    environment = os.environ | {"PYTHONPATH": ROOT, "PYTHONDONTWRITEBYTECODE": ""}
    start_s = time.monotonic()
    command = [sys.executable, *arguments.split()]
    subprocess.run(command, cwd=directory, env=environment, stdout=subprocess.DEVNULL, check=True)
    return time.monotonic() - start_s


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=names(WIDTH_AND_STEPS_BY_JOB), default=list(WIDTH_AND_STEPS_BY_JOB))
    parser.add_argument("--rounds", type=positive(int), default=3, help="runs of each command (default 3)")
    options = parser.parse_args(argv)
    times_s = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    for job in options.jobs * options.rounds:
        with tempfile.TemporaryDirectory(prefix="commands-") as directory:
            shutil.copy(Path(ROOT, "benchmarks/workloads/mlp_script.py"), Path(directory, "train.py"))
            for title, arguments in list_commands(*WIDTH_AND_STEPS_BY_JOB[job]).items():
                times_s[title][job].append(time_command(arguments, directory))
                print(f"  {job}, {title}: {times_s[title][job][-1]:.1f} s", flush=True)
    lines = [["Seconds", *options.jobs], ["---"] * (1 + len(options.jobs))]
    lines += [[title, *(format_range(each, 1) for each in by_job.values())] for title, by_job in times_s.items()]
    print(f"On {describe_processor()}:\n", *(f"| {' | '.join(cells)} |" for cells in lines), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
