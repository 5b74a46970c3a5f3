"""Runs a trial with one worker on each virtual host, started as torchrun starts them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from benchmarks.harness.shaped_links import shaped_hosts
from benchmarks.harness.teams import ROOT
from benchmarks.harness.trials import Outcome, Trial
from paceline.network.job_key import KEY_FILE_ENV_VAR, create_job_key_file
from tests.support.hosts.namespaces import Host
from tests.support.processes import fork_server


class TrialError(Exception):
    """A worker failed, or the trial took too long."""


def install_fork_server() -> None:
    """Makes workers and coordinators forks of one process, so that they do not import torch again."""
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=ROOT)
    fork_server.install()


def run_trial(trial: Trial, timeout_s: float) -> Outcome:
    """The outcome's times count from the first step of the earliest worker, and end with the latest worker."""
    cluster = trial.cluster
    with (
        tempfile.TemporaryDirectory(prefix="time-to-loss-", ignore_cleanup_errors=True) as name,
        shaped_hosts(len(cluster.speeds), cluster.bits_per_s, cluster.round_trip_s) as hosts,
    ):
        directory = Path(name)
        (directory / "trial.json").write_bytes(msgspec.json.encode(trial))
        create_job_key_file(directory / "job.key")
        workers = []
        try:
            for rank in range(len(hosts)):
                workers.append(_start_worker(trial, hosts, rank, directory))
            launch_s = time.monotonic()
            _wait(workers, directory, timeout_s)
        finally:
            _kill_processes(workers, hosts)
        if (directory / "diverged").exists():
            return Outcome(trial, [], [])
        paths = [directory / f"{rank}.json" for rank in range(len(hosts))]
        outcomes = [msgspec.json.decode(path.read_bytes(), type=Outcome) for path in paths]
        output = (directory / "0.log").read_text() if trial.method.library == "paceline" else ""
    start_s = min(outcome.times_s[0] for outcome in outcomes)
    times_s = [*outcomes[0].times_s[:-1], max(outcome.times_s[-1] for outcome in outcomes)]
    times_s = [round(time_s - start_s, 4) for time_s in times_s]
    return msgspec.structs.replace(outcomes[0], times_s=times_s, startup_s=start_s - launch_s, output=output)


def _start_worker(trial: Trial, hosts: Sequence[Host], rank: int, directory: Path) -> subprocess.Popen[bytes]:
    variables = {
        "RANK": rank,
        "WORLD_SIZE": len(hosts),
        "LOCAL_WORLD_SIZE": 1,
        "MASTER_ADDR": hosts[0].address,
        "MASTER_PORT": 29500,
        "HOST_ADDRESS": hosts[rank].address,
        "GLOO_SOCKET_IFNAME": hosts[rank].interface,
        KEY_FILE_ENV_VAR: directory / "job.key",
    }
    if trial.method.library == "paceline":
        options = {"run_dir": directory / "runs", "check_first_step": "off", **dict(trial.method.options)}
        variables |= {f"PACELINE_{name.upper()}": value for name, value in options.items()}
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    command = [*hosts[rank].exec_prefix, sys.executable, "-m", "benchmarks.workloads.timed_training", str(directory)]
    with (directory / f"{rank}.log").open("wb") as log:
        return subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)


def _wait(workers: Sequence[subprocess.Popen[bytes]], directory: Path, timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    while True:
        exit_codes = [worker.poll() for worker in workers]
        if set(exit_codes) == {0} or (directory / "diverged").exists():
            return
        if any(exit_codes) or time.monotonic() > deadline_s:
            rank = next((rank for rank, code in enumerate(exit_codes) if code), 0)
            reason = f"worker {rank} failed" if any(exit_codes) else f"a run took over {timeout_s:g} s (--timeout)"
            raise TrialError(f"{reason}:\n{(directory / f'{rank}.log').read_text()[-3000:]}")
        time.sleep(0.05)


def _kill_processes(workers: Sequence[subprocess.Popen[bytes]], hosts: Sequence[Host]) -> None:
    """Ends the workers, and the processes that they have started on their hosts."""
    for worker in workers:
        worker.kill()
    for host in hosts:
        for pid in subprocess.check_output(["ip", "netns", "pids", host.namespace]).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    for worker in workers:
        worker.wait(60)
