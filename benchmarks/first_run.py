"""What does the first run on new machines cost? Measures bytes and seconds from the command to the first step.

    python -m benchmarks.first_run
    python -m benchmarks.first_run --rate 1gbit --rounds 1

An unchanged Trainer script reads a cached pretrained model, a CSV, and a variable from ``--env``. It runs twice
on three hosts, two of which have only python3 and sshd; each round has new hosts. The measurement ends when every host
is about to compute its first gradient. Bytes are those that the first host sends and receives, with all headers.
Hosts are network namespaces (root, ``ip``, ``tc``, ``sshd``). Needs transformers and accelerate.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.option_types import positive
from benchmarks.harness.pseudo_terminal import PseudoTerminal
from benchmarks.harness.rounds import spread
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
_TIMEOUT_S = 1800.0
# The callback holds the first step back until the bytes are counted.
_SCRIPT = f"""
import csv, os, socket, sys, time
from transformers import AutoModelForSequenceClassification, AutoTokenizer
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

class Stopwatch(TrainerCallback):
    def on_step_begin(self, *args, **kwargs):
        marker = os.path.join(sys.argv[1].removeprefix("at:"), "ready-" + socket.gethostname())
        os.mkdir(marker)
        while os.access(marker, os.F_OK):
            time.sleep(0.1)

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained("{MODEL}")
model = AutoModelForSequenceClassification.from_pretrained("{MODEL}")
with open("reviews.csv") as file:
    samples = [dict(tokenizer(text), label=int(label)) for text, label in csv.reader(file)]
rate = float(os.environ["LEARNING_RATE"])
arguments = TrainingArguments("out", max_steps=1, learning_rate=rate, use_cpu=True, save_strategy="no", report_to=[])
Trainer(model, arguments, train_dataset=samples, processing_class=tokenizer, callbacks=[Stopwatch()]).train()
"""


@dataclass(frozen=True)
class StartCost:
    elapsed_s: float
    network_bytes: int
    file_bytes: int  # of the copies that the other hosts have by then
    has_progress_bar: bool


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rate", default="100mbit", help="of the network (default 100mbit)")
    parser.add_argument("--rounds", type=positive(int), default=3, help="pairs of runs (default 3)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    figures = defaultdict[str, list[float]](list)
    for _ in range(options.rounds):
        with (
            tempfile.TemporaryDirectory(prefix="first-") as name,
            start_machines(3, Path(name), bare=(1, 2)) as machines,
        ):
            _create_project(machines)
            for host in machines.hosts:
                host.slow(options.rate)
            for run in ("first", "second"):
                cost = _measure_start(machines)
                print(f"{run} run: {cost}", file=sys.stderr, flush=True)
                figures[f"{run} run, seconds"].append(cost.elapsed_s)
                figures[f"{run} run, MB"].append(cost.network_bytes / 1e6)
                if run == "first":
                    figures["files on both hosts, MB"].append(cost.file_bytes / 1e6)
                    figures["share of the files' bytes"].append(cost.network_bytes / cost.file_bytes)
    print(f"three hosts at {options.rate}; median and range of {options.rounds} rounds")
    for label, values in figures.items():
        found = spread(values)
        print(f"{label:26} {found.median:9,.2f} ({found.min:,.2f} to {found.max:,.2f})")
    return 0


def _create_project(machines: Machines) -> None:
    from huggingface_hub import hf_hub_download

    for name in ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json", "vocab.txt"):
        hf_hub_download(MODEL, name, cache_dir=machines.systems[0].cache / "huggingface/hub")
    rows = (f"film number {index} was {('dull', 'great')[index % 2]},{index % 2}\n" for index in range(2000))
    (machines.disks[0] / "reviews.csv").write_text("".join(rows))
    (machines.disks[0] / "train.py").write_text(_SCRIPT)


def _measure_start(machines: Machines) -> StartCost:
    first, *others = machines.hosts
    shared = machines.shared_directory
    command = [
        *machines.command_prefix(0),
        *("env", f"PATH={machines.path_with_keys}", "LEARNING_RATE=2e-5", "HF_HUB_OFFLINE=1"),
        *(sys.executable, "-m", "paceline", "run", "--env", "LEARNING_RATE", "--env", "HF_HUB_OFFLINE"),
        *("--hosts", ",".join(["localhost", *(host.address for host in others)]), "train.py", f"at:{shared}"),
    ]
    start_bytes = first.count_bytes()
    start_s = time.monotonic()
    has_progress_bar = False
    with closing(PseudoTerminal(command, shared, columns=120, rows=60)) as terminal:
        while len(markers := list(shared.glob("ready-*"))) < len(machines.hosts):
            if not terminal.read() or time.monotonic() > start_s + _TIMEOUT_S:
                raise SystemExit(f"error: the run has not reached its first step:\n{terminal.text}")
            has_progress_bar = has_progress_bar or bool(re.search(r"\[#+-+\]", terminal.text))
        elapsed_s = time.monotonic() - start_s
        cost = StartCost(elapsed_s, first.count_bytes() - start_bytes, _count_copied_bytes(machines), has_progress_bar)
        for marker in markers:
            marker.rmdir()
        while terminal.read() and time.monotonic() < start_s + _TIMEOUT_S:
            pass
        if terminal.process.returncode != 0:
            raise SystemExit(f"error: the run has failed:\n{terminal.text}")
    machines.await_all_exited()
    return cost


def _count_copied_bytes(machines: Machines) -> int:
    """Counts the files in the other hosts' caches, each once, without the bytecode that these hosts have written."""
    paths = (path for system in machines.systems[1:] for path in system.cache.rglob("*"))
    statuses = (os.lstat(path) for path in paths if path.is_file() and path.suffix != ".pyc")
    return sum({(status.st_dev, status.st_ino): status.st_size for status in statuses}.values())


if __name__ == "__main__":
    sys.exit(main())
