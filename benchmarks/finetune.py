"""Fine-tuning on two machines with a slow network, beside one machine: ``examples/finetune.py``.

    python -m benchmarks.finetune
    python -m benchmarks.finetune --what all-weights --ways one,sync --rates 100mbit --samples 9 --rounds 1

Trains an adapter, or all weights, on one host and on two, in turns. Hosts are network namespaces with a core and a
worker each (root, ``ip``, ``tc``). Needs ``pip install '.[finetune]'``. Printed are the seconds of a step, the speed as
a multiple of one host's in the same round, the median of what each host sends in a step, and the loss on text that is
held out, before and after the run. The first step of each run does not count. Speed needs few samples, a change of the
loss some hundred. One host has the global batch of two.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from huggingface_hub import snapshot_download

from benchmarks.harness.host_pair import Pair
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.teams import ROOT
from paceline.config import CODECS
from tests.support.hosts.namespaces import two_hosts, unavailable_reason

_SCRIPT = f"{ROOT}/examples/finetune.py"
_MODEL = "HuggingFaceTB/SmolLM2-135M"
_ONE = "one"
_GLOBAL_BATCH = 4
_WAYS = (_ONE, "sync", *(codec for codec in CODECS if codec != "none"), "local:8", "local:32")
_HELD_OUT = re.compile(r"held out: (\S+) before, (\S+) after")


@dataclass(frozen=True)
class Trained:
    samples_per_s: float
    step_s: float
    step_mb: float  # sent by each host
    before: float  # loss on text that is held out
    after: float


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--what", type=names(("adapter", "all-weights")), default=["adapter"])
    parser.add_argument("--ways", type=names(_WAYS), default=[_ONE, "sync", "int4"], help=f"of {','.join(_WAYS)}")
    parser.add_argument("--rates", default="10mbit,100mbit", help="of the network (default 10mbit,100mbit)")
    parser.add_argument("--samples", type=positive(int), default=18, help="pieces of text in a run (default 18)")
    parser.add_argument("--rounds", type=positive(int), default=3, help="runs of each way (default 3)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    model = snapshot_download(_MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"])  # hosts have no internet
    with two_hosts() as hosts, tempfile.TemporaryDirectory(prefix="finetune-") as name:
        pair = Pair(hosts, Path(name))
        for rate in options.rates.split(","):
            for host in hosts:
                host.slow(rate)
            for what in options.what:
                script = [_SCRIPT, "--model", model, "--samples", str(options.samples)]
                script += ["--all-weights"] * (what == "all-weights")
                runs: dict[str, list[Trained]] = {way: [] for way in options.ways}
                for _ in range(options.rounds):
                    for way in options.ways:
                        runs[way].append(_train(pair, way, script, Path(tempfile.mkdtemp(dir=name))))
                print("\n".join(_lines(f"{what}, {rate}", runs)), flush=True)
    return 0


def _train(pair: Pair, way: str, script: list[str], directory: Path) -> Trained:
    setting = {"PACELINE_PACE": way} if way.startswith("local") else {"PACELINE_CODEC": way} if way in CODECS else {}
    hosts = 1 if way == _ONE else 2
    script = [*script, "--batch", str(_GLOBAL_BATCH // hosts), "--save", str(directory / "adapter")]
    started = pair.train(script, hosts, 1, PACELINE_RUN_DIR=str(directory), **setting)
    out, *_ = [process.communicate()[0] for process in started]
    losses = _HELD_OUT.search(out)
    if losses is None or any(process.returncode for process in started):
        raise SystemExit(f"error: {way} has not trained:\n{out}")
    (path,) = directory.glob("*/metrics.jsonl")
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    took_s = rows[-1]["time_s"] - rows[0]["time_s"]
    return Trained(
        sum(row["samples"] for row in rows[1:]) / took_s,
        took_s / (len(rows) - 1),
        median(row["bytes_sent"] for row in rows[1:]) / 2 / 1e6,
        *map(float, losses.groups()),
    )


def _lines(title: str, runs: dict[str, list[Trained]]) -> list[str]:
    lines = [f"\n{title:22}{'s a step':>10}{'x one host':>12}{'range':>14}{'MB a step':>11}{'loss':>16}"]
    for way, own in runs.items():
        ratios = [a.samples_per_s / b.samples_per_s for a, b in zip(own, runs.get(_ONE, own), strict=True)]
        span = f"{min(ratios):.2f}..{max(ratios):.2f}"
        line = f"{way:22}{median(run.step_s for run in own):10.2f}{median(ratios):12.2f}{span:>14}"
        lines.append(f"{line}{median(run.step_mb for run in own):11.2f}{own[0].before:8.3f} > {own[-1].after:.3f}")
    return lines


if __name__ == "__main__":
    sys.exit(main())
