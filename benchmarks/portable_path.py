"""Compares the speed of two workers with the code for macOS and Windows, and with that for Linux, on this machine.

    python -m benchmarks.portable_path

Each round runs both, in turns. Only the epochs after the first are timed, so the start of the processes does not count.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.harness.option_types import positive
from paceline.system.operating_system import PORTABLE_ENV_VAR

_WIDTHS = (64, 1024)  # 9 thousand and 1.1 million parameters
_SCRIPT = """
import sys, time, torch, paceline
from torch import nn

width, seconds = int(sys.argv[1]), float(sys.argv[2])
model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10))
optimizer = torch.optim.Adam(model.parameters())
batches = [(torch.randn(64, 64), torch.randint(10, (64,))) for _ in range(100)]
run = paceline.init()
model, optimizer, batches = run.wrap(model, optimizer, batches)
ends = []
while not run.sum(int(len(ends) > 1 and ends[-1] - ends[0] > seconds)):
    for inputs, targets in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    ends.append(time.perf_counter())
print("steps/s", 50 * (len(ends) - 1) / (ends[-1] - ends[0]))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive(int), default=5)
    parser.add_argument("--seconds", type=positive(float), default=3.0, help="of each timed training")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "train.py").write_text(_SCRIPT, encoding="utf-8")
        for width in _WIDTHS:
            rates = [
                [_steps_per_s(directory, width, options.seconds, switch) for switch in ("", "1")]
                for _ in range(options.rounds)
            ]
            ratios = [portable / linux for linux, portable in rates]
            print(
                f"width {width}: {median(ratios):.2f} of the speed of Linux's code ({min(ratios):.2f} to "
                f"{max(ratios):.2f}), which takes {median(linux for linux, _ in rates):.0f} steps/s"
            )


def _steps_per_s(directory: str, width: int, seconds: float, switch: str) -> float:
    # Only Linux would run the gradient check.
    options = "--workers", "2", "--threads", "1", "--check-first-step", "off"
    command = [sys.executable, "-m", "paceline", "run", *options, "train.py", str(width), str(seconds)]
    output = subprocess.check_output(command, cwd=directory, env=os.environ | {PORTABLE_ENV_VAR: switch}, text=True)
    return float(re.findall(r"steps/s (\S+)", output)[0])


if __name__ == "__main__":
    main()
