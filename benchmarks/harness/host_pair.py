"""Plans and trains on two virtual hosts with a core each."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.workloads import five_trainings
from benchmarks.workloads.five_trainings import TRAININGS
from paceline.network.job_key import KEY_FILE_ENV_VAR, create_job_key_file
from tests.support.hosts.namespaces import Host

_PORT = "29531"
_LONGEST_S = 300


class Pair:
    """Two hosts, each with a core of its own, whose processes share ``directory``."""

    def __init__(self, hosts: tuple[Host, Host], directory: Path) -> None:
        self._hosts, self._directory = hosts, directory
        self._cores = sorted(os.sched_getaffinity(0))[:2]
        create_job_key_file(directory / "job.key")

    def start(self, host: int, *command: str, **variables: str) -> subprocess.Popen[str]:
        own = {KEY_FILE_ENV_VAR: str(self._directory / "job.key"), "PYTHONPATH": str(Path(__file__).parents[2])}
        on = ["taskset", "--cpu-list", str(self._cores[host]), sys.executable, "-m", "paceline"]
        if command[0].endswith(".py"):
            on = on[:-2]
        return subprocess.Popen(
            [*self._hosts[host].exec_prefix, *on, *command],
            cwd=self._directory, env=os.environ | own | variables, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
            text=True,
        )  # fmt: skip

    def predicted(self, job: str) -> tuple[float, float, int]:
        """Returns the lowest and the highest speedup that the plan expects, with so many workers on each host."""
        listening = self.start(1, "doctor", "--listen")
        try:
            output, _ = self.start(0, "plan", "--json", "--peer", self._hosts[1].address, *_script(job)).communicate()
        finally:
            listening.kill()
            listening.communicate()
        planned = json.loads(output.splitlines()[-1])
        if "none" not in planned["peer"]["speedups"]:
            raise SystemExit(f"error: the plan predicts nothing: {planned['why']}")
        lowest, highest = planned["peer"]["speedups"]["none"]
        return lowest, highest, planned["peer"]["workers"]

    def train(self, script: Sequence[str], hosts: int, workers: int, **settings: str) -> list[subprocess.Popen[str]]:
        """Starts a script with its arguments on one host or on both, with ``workers`` on each."""
        if hosts == 1:
            return [self.start(0, "run", "--workers", str(workers), *script, **settings)]
        settings |= {"WORLD_SIZE": str(2 * workers), "LOCAL_WORLD_SIZE": str(workers)}  # as torchrun starts them
        settings |= {"MASTER_ADDR": self._hosts[0].address, "MASTER_PORT": _PORT}
        return [
            self.start(rank // workers, *script, RANK=str(rank), LOCAL_RANK=str(rank % workers), **settings)
            for rank in range(2 * workers)
        ]

    def rate(self, job: str, steps: int, hosts: int, workers: int) -> float:
        """Trains so many steps on one host or on both, with ``workers`` on each, and returns samples a second."""
        runs = Path(tempfile.mkdtemp(dir=self._directory))
        batch_size = 2 * TRAININGS[job].batch // hosts
        started = self.train([*_script(job), str(batch_size)], hosts, workers, PACELINE_RUN_DIR=str(runs))
        give_up_s = time.monotonic() + _LONGEST_S
        while sum(path.read_bytes().count(b"\n") for path in runs.glob("*/metrics.jsonl")) < steps:
            if time.monotonic() > give_up_s or started[0].poll() is not None:
                raise SystemExit(f"error: {job} does not train on {hosts} hosts")
            time.sleep(0.1)
        started[0].send_signal(signal.SIGTERM)
        for process in started:
            process.communicate(timeout=_LONGEST_S)
        (summary,) = runs.glob("*/summary.json")
        return float(json.loads(summary.read_text())["samples_per_s"])


def _script(job: str) -> tuple[str, str]:
    return five_trainings.__file__, job
