"""Measures the speed of a run on several hosts before one of them is lost, after the loss, and after its return.

    python -m benchmarks.recovery --hosts 8

Needs root, ``ip``, ``tc`` and ``sshd``. Hosts are network namespaces with one worker each, and their links are slowed
as by ``--stretch`` of ``benchmarks.hosts``. The MLP trains at ``sync``, in one long epoch. A speed is the steps a
second of each host: the median and the range of several windows.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from benchmarks.harness.option_types import positive
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason

_NUM_WINDOWS, _WINDOW_S = 5, 4.0
_SCRIPT = """
import os, sys, time
import torch, paceline
from torch import nn

run = paceline.init()
model = nn.Sequential(nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
pixels, labels = torch.randn(512, 784), torch.randint(10, (512,))
loader = torch.utils.data.DataLoader(torch.arange(3_000_000) % 512, batch_size=64)
model, optimizer, loader = run.wrap(model, optimizer, loader)
steps = open(f"{sys.argv[1].removeprefix('at:')}/steps-{os.uname().nodename[-1]}", "a", buffering=1)
for rows in loader:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(pixels[rows]), labels[rows]).backward()
    optimizer.step()
    steps.write(f"{time.time()} 0\\n")
"""


def _measure_speeds(machines: Machines) -> list[float]:
    speeds = []
    for _ in range(_NUM_WINDOWS):
        first = len(machines.steps(0))
        time.sleep(_WINDOW_S)
        machines.await_steps(0, count=1)
        times = [at for at, _ in machines.steps(0)[first - 1 :]]
        speeds.append((len(times) - 1) / (times[-1] - times[0]))
    return speeds


def _print_speeds(when: str, speeds: list[float], baseline: float) -> None:
    ratios = f"{median(speeds) / baseline:.2f} ({min(speeds) / baseline:.2f} to {max(speeds) / baseline:.2f})"
    print(f"{when:32}{median(speeds):7.2f} steps/s   {ratios}", flush=True)


def _measure(machines: Machines, rate: str, pause_s: float) -> None:
    lost = len(machines.hosts) - 1
    for host, disk in zip(machines.hosts, machines.disks, strict=True):
        host.slow(rate, len(machines.hosts))
        (disk / "train.py").write_text(_SCRIPT)
    machines.reads_output = False
    machines.run("--threads", "1", every="1h")
    before = _measure_speeds(machines)
    _print_speeds("before", before, median(before))
    machines.lose(lost)
    time.sleep(pause_s)
    _print_speeds(f"{pause_s:g} s after the loss", _measure_speeds(machines), median(before))
    machines.hosts[lost].plug()
    start_s = time.monotonic()
    machines.await_steps(lost, count=3)
    print(f"the host trains again {time.monotonic() - start_s:.0f} s after its boot", flush=True)
    machines.await_steps(lost, count=20)
    _print_speeds("20 steps later", _measure_speeds(machines), median(before))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=8, choices=range(3, 33), metavar="N")
    parser.add_argument("--rate", default="1gbit")
    parser.add_argument("--pause", type=positive(float), default=40.0, help="seconds from the loss to the first window")
    options = parser.parse_args()
    if reason := unavailable_reason():
        parser.error(reason)
    with tempfile.TemporaryDirectory() as directory, start_machines(options.hosts, Path(directory)) as machines:
        _measure(machines, options.rate, options.pause)
    return 0


if __name__ == "__main__":
    sys.exit(main())
