"""Is a run on a Ray cluster as fast as under torchrun? Both train ``examples/text.py`` at ``sync``, in turns.

    python -m benchmarks.ray_hosts --hosts 3 --rate 100mbit

Hosts are network namespaces (root, ``ip``, ``tc``) with one worker each. Needs Ray.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from benchmarks.harness.option_types import positive
from benchmarks.harness.rounds import ratios
from benchmarks.harness.teams import ROOT
from benchmarks.harness.virtual_hosts import train_on_hosts
from tests.support.hosts import ray_commands
from tests.support.hosts.namespaces import Host, some_hosts, unavailable_reason

_SCRIPT = f"{ROOT}/examples/text.py"


@contextmanager
def ray_cluster(hosts: Sequence[Host], directory: str, environment: Mapping[str, str]) -> Iterator[None]:
    with ExitStack() as stack:
        for host in hosts:
            command = [*host.exec_prefix, sys.executable, "-u", *ray_commands.node_arguments(host, hosts[0], directory)]
            node = stack.enter_context(
                subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            )
            stack.callback(node.send_signal, signal.SIGTERM)
            if not any(ray_commands.NODE_STARTED_TEXT in line for line in node.stdout or ()):
                raise SystemExit(f"error: Ray does not start on {host.address}")
        yield


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=positive(int), default=3, help="how many (default 3)")
    parser.add_argument("--rate", default="100mbit", help="as tc has it (default 100mbit)")
    parser.add_argument("--steps", type=positive(int), default=30, help="of each run (default 30)")
    parser.add_argument("--rounds", type=positive(int), default=3, help="runs with each starter (default 3)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    settings = {"steps": options.steps, "check_first_step": "off"}
    ray_rates, torchrun_rates = list[float](), list[float]()
    with some_hosts(options.hosts) as hosts, tempfile.TemporaryDirectory(dir="/tmp") as directory:
        environment = os.environ | ray_commands.offline_variables(Path(directory)) | ray_commands.token_variables()
        environment |= {f"PACELINE_{name.upper()}": str(value) for name, value in settings.items()}
        for host in hosts:
            host.slow(options.rate)
        with ray_cluster(hosts, directory, environment):
            command = [*hosts[0].exec_prefix, sys.executable, *ray_commands.run_arguments(hosts), "--json", _SCRIPT]
            for _ in range(options.rounds):
                output = subprocess.check_output(command, cwd=directory, env=environment, stderr=subprocess.DEVNULL)
                ray_rates.append(json.loads(output.splitlines()[-1])["samples_per_s"])
                torchrun_rates.append(train_on_hosts(hosts, Path(directory), [_SCRIPT], settings)[0]["samples_per_s"])
    rows = {"Ray, samples/s": ray_rates, "torchrun, samples/s": torchrun_rates}
    for name, values in (rows | {"Ray / torchrun": ratios(ray_rates, torchrun_rates)}).items():
        print(f"{name:22}{median(values):10,.2f} ({min(values):,.2f} to {max(values):,.2f})")
    return 0


if __name__ == "__main__":
    sys.exit(main())
