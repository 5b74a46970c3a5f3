"""How much memory does each of three hosts need for ``examples/finetune.py``, and what crosses their links?

    python -m benchmarks.pipeline_hosts
    python -m benchmarks.pipeline_hosts --rows alone,paceline --rounds 1 --verbose

Hosts are network namespaces (root, cgroup v1, ``ip``, ``tc``, ``sshd``). ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import pairwise, product
from pathlib import Path
from statistics import median

from benchmarks.harness.option_types import names, positive
from benchmarks.harness.peak_memory import SAMPLE_INTERVAL_S
from benchmarks.harness.row_memory import MemoryCgroup
from benchmarks.workloads.finetune_variants import RIVALS, make_script
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

ROWS = ("alone", "paceline", *RIVALS)
_NUM_HOSTS = 3
_LIMIT_BYTES = 3 * 10**9
_TIMEOUT_S = 1800.0
_ARGUMENTS = ("--batch", "4", "--samples", "14")  # three steps; the checkpoint follows the second


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=names(ROWS), default=list(ROWS), help=f"of {','.join(ROWS)}")
    parser.add_argument("--rounds", type=positive(int), default=2, help="default %(default)s")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Llama; default %(default)s")
    parser.add_argument("--verbose", action="store_true", help="show the scripts' output")
    options = parser.parse_args(argv)
    if why := unavailable_reason() or ("" if SERVER else "sshd is not installed (openssh-server)"):
        print(f"error: {why}", file=sys.stderr)
        return 2
    weights = download(options.model)
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    values_by_row = {row: defaultdict[str, list[float]](list) for row in options.rows}
    for _, row in product(range(options.rounds), options.rows):
        peaks_mb, output = run_row(row, weights)
        print(output if options.verbose else f"{row} is done", flush=True)
        figures = {f"peak MB of host {number}": peak for number, peak in enumerate(peaks_mb, 1)}
        for name, value in (figures | read_marks(output)).items():
            values_by_row[row][name].append(value)
    for row, values_by_name in values_by_row.items():
        print(f"\n{row}")
        for name, values in values_by_name.items():
            print(f"  {name}: {median(values):.4g} ({min(values):.4g} to {max(values):.4g})")
    return 0


def download(model: str) -> str:
    from huggingface_hub import hf_hub_download

    files = "config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"
    (directory,) = {str(Path(hf_hub_download(model, name)).parent) for name in files}
    return directory


def run_row(row: str, weights: str) -> tuple[list[float], str]:
    """Returns each host's peak of anonymous and shared memory, and the first host's output."""
    count = 1 if row == "alone" else _NUM_HOSTS
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pipeline-hosts-")))
        cgroups = [stack.enter_context(MemoryCgroup(f"host-{number}", _LIMIT_BYTES)) for number in range(count)]
        prefixes = [cgroup.exec_prefix for cgroup in cgroups]
        variables = "OMP_NUM_THREADS HF_HUB_OFFLINE PYTHONPATH"
        machines = stack.enter_context(
            start_machines(count, directory, variables=variables, cgroup_prefixes=prefixes, old=[])
        )
        machines.write("train.py", make_script(row))
        processes = []
        for number, host in enumerate(machines.hosts):
            host.slow("100mbit")
            if not number or row in RIVALS:
                log = stack.enter_context((directory / f"{number}.log").open("wb"))
                command = [*_make_command(row, machines, number), "train.py", "--model", weights, *_ARGUMENTS]
                processes.append(subprocess.Popen(command, stdout=log, stderr=log))
        peaks_mb = [0.0] * count
        deadline_s = time.monotonic() + _TIMEOUT_S
        while (exit_codes := {process.poll() for process in processes}) != {0}:
            if any(exit_codes) or time.monotonic() > deadline_s:
                logs = "\n".join(path.read_text()[-3000:] for path in sorted(directory.glob("*.log")))
                raise SystemExit(f"error: {row} has failed, or hangs:\n{logs}")
            peaks_mb = [max(peak, cgroup.used_bytes / 1e6) for peak, cgroup in zip(peaks_mb, cgroups, strict=True)]
            time.sleep(SAMPLE_INTERVAL_S)
        return peaks_mb, (directory / "0.log").read_text()


def _make_command(row: str, machines: Machines, number: int) -> list[str]:
    first, *others = (host.address for host in machines.hosts)
    command = [*machines.command_prefix(number), "env", f"PATH={machines.path_with_keys}"]
    if row in RIVALS:
        command += [f"RANK={number}", f"WORLD_SIZE={_NUM_HOSTS}", f"MASTER_ADDR={first}", "MASTER_PORT=29500"]
        command += [f"GLOO_SOCKET_IFNAME={machines.hosts[number].interface}"]
    if row != "paceline":
        return [*command, sys.executable]
    options = (
        "--hosts",
        ",".join(["localhost", *others]),
        "--layout",
        f"pipeline:{_NUM_HOSTS}",
        "--checkpoint-every",
        "2",
    )
    return [*command, sys.executable, "-m", "paceline", "run", *options]


def read_marks(output: str) -> dict[str, float]:
    """Returns the last loss, and the MB on the first host's link."""
    marks = [(name, int(size) / 1e6, float(loss)) for name, size, loss in re.findall(r"mark (\w+) (\d+) (\S+)", output)]
    sizes_mb = defaultdict[str, list[float]](list)
    for (_, start_mb, _), (name, stop_mb, _) in pairwise([("", 0.0, 0.0), *marks]):
        sizes_mb[name].append(stop_mb - start_mb)
    steps_mb = sizes_mb["step"]
    figures = {"last loss": [loss for name, _, loss in marks if name == "step"][-1], "MB a step": min(steps_mb)}
    if "save" in sizes_mb:
        figures["MB for the start, with an evaluation"] = sum(sizes_mb["before"])
        figures["MB for a checkpoint"] = max(steps_mb) - min(steps_mb)
        figures["MB for the save"] = sum(sizes_mb["save"])
    return figures


if __name__ == "__main__":
    sys.exit(main())
