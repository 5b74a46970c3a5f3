"""How much does fetching a folder of small files slow a run down? Prints the steps a second in each half minute.

    python -m benchmarks.small_files
    python -m benchmarks.small_files --start-method spawn

Two hosts train on 20,000 shuffled files of 3 KB, in steps of 0.1 s with 16 files each. The second host has none of
them, and the script computes their paths, so nothing is copied before the start. Hosts are network namespaces (root,
``ip``, ``tc``, ``sshd``).
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.option_types import positive
from benchmarks.harness.trial_runner import missing_requirement
from tests.support.hosts.machines import start_machines

_NUM_FILES = 20_000
_FILE_BYTES = 3000
_WINDOW_S = 30
_SCRIPT = f"""
import sys, time, torch, paceline

class Files(torch.utils.data.Dataset):
    def __len__(self):
        return {_NUM_FILES}
    def __getitem__(self, index):
        with open(f"images/{{index % 100}}/{{index}}.png", "rb") as file:
            return torch.tensor([float(len(file.read()))])

if __name__ == "__main__":
    processes = {{"num_workers": 1, "multiprocessing_context": sys.argv[1]}} if sys.argv[1] != "none" else {{}}
    model = torch.nn.Linear(1, 10_000)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
    loader = torch.utils.data.DataLoader(Files(), 16, shuffle=True, persistent_workers=bool(processes), **processes)
    model, optimizer, loader = paceline.init().wrap(model, optimizer, loader)
    for epoch in range(1000):
        for batch in loader:
            optimizer.zero_grad()
            model(batch).mean().backward()
            time.sleep(0.1)
            optimizer.step()
            print("step at", time.monotonic())
"""


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rate", default="100mbit", help="of the network (default 100mbit)")
    parser.add_argument("--steps", type=positive(int), default=1400, help="default 1400")
    parser.add_argument("--start-method", choices=("none", "fork", "spawn", "forkserver"), default="none")
    options = parser.parse_args(argv)
    if why := missing_requirement():
        print(f"error: {why}", file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="files-") as name, start_machines(2, Path(name), empty=[1]) as machines:
        for index in range(_NUM_FILES):
            path = machines.disks[0] / f"images/{index % 100}/{index}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(_FILE_BYTES))
        machines.write("train.py", _SCRIPT)
        for host in machines.hosts:
            host.slow(options.rate)
        flags = "--hosts", f"localhost,{machines.hosts[1].address}", "--steps", str(options.steps), "--threads", "1"
        ended = machines.paceline(0, "run", *flags, "train.py", options.start_method).end()
    if ended.code:
        raise SystemExit(f"error: the run has failed:\n{ended.out[-2000:]}{ended.err}")
    times_s = [float(line.split()[-1]) for line in ended.out.splitlines() if line.startswith("step at")]
    steps_by_window = Counter(int(time_s - times_s[0]) // _WINDOW_S for time_s in times_s)
    for window in range(max(steps_by_window)):  # the last one is not full
        print(f"from {window * _WINDOW_S:3} s: {steps_by_window[window] / _WINDOW_S:.2f} steps a second")
    return 0


if __name__ == "__main__":
    sys.exit(main())
