"""Runs a trial with one worker on each virtual host: paceline over SSH, and the others as torchrun starts them."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from torch.nn.utils import vector_to_parameters

from benchmarks.harness.shaped_links import shaped_links
from benchmarks.harness.teams import ROOT
from benchmarks.harness.trials import DIVERGED_LOSS, Cluster, Outcome, Trial
from benchmarks.workloads.recipes import RECIPES, trained_parameters
from benchmarks.workloads.trial_steps import sleep_until
from paceline.system.allocator import malloc_environment
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import Host, some_hosts, unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes import fork_server

_SCORED_BATCH_SIZE = 64
_JOIN_WINDOW_S = 60.0


class TrialError(Exception):
    """A worker failed, or the trial took too long."""


class _Launch(NamedTuple):
    processes: list[subprocess.Popen[bytes]]
    time_s: float
    join_times_s: Sequence[float] = ()


def missing_requirement() -> str:
    """Returns why no trial can run on this machine, or ""."""
    return unavailable_reason() or ("" if SERVER else "sshd is not installed (openssh-server)")


def prepare_environment() -> None:
    """Sets what all workers inherit. Those of a trial that is not timed become forks of one process, so that they do
    not import torch again. Call it after the models are downloaded."""
    default_cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "huggingface")
    os.environ.setdefault("HF_HOME", str(default_cache))
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=ROOT, HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # else every start would compile the libraries
    torch.set_num_threads(1)
    fork_server.install()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the hosts are removed


def run_trial(trial: Trial, timeout_s: float) -> Outcome:
    """The outcome's steps begin with those of the earliest worker, and end with those of the latest."""
    with trial_directory(trial) as directory:
        with (_run_paceline if trial.method.library == "paceline" else _run_ranks)(trial, directory) as launch:
            processes, launch_s, join_times_s = launch
            wait_for_processes(processes, directory, timeout_s)
            total_s = time.monotonic() - launch_s
        losses = [] if (directory / "diverged").exists() else score_weights(trial, directory)
        if not losses or not all(loss < DIVERGED_LOSS for _, loss in losses):
            return Outcome(trial, [], [], [], total_s)
        paths = sorted(directory.glob("[0-9]*.json"))  # a machine that --auto lets wait has none
        outcomes = [msgspec.json.decode(path.read_bytes(), type=Outcome) for path in paths]
        logs = sorted(directory.glob("[0-9].log"))
        output = "\n".join(map(Path.read_text, logs)) if trial.method.library == "paceline" else ""
    first_s = min(outcome.times_s[0] for outcome in outcomes)
    last_s = max(outcome.times_s[-1] for outcome in outcomes)
    times_s = [round(time_s - launch_s, 4) for time_s in (first_s, *outcomes[0].times_s[1:-1], last_s)]
    step_cpu_s = max(outcome.step_cpu_s for outcome in outcomes)
    first_steps_s = sorted(outcome.times_s[0] for outcome in outcomes[1:])
    joins_s = [step_s - join_s for step_s, join_s in zip(first_steps_s, join_times_s, strict=False)]
    first = outcomes[0]
    return Outcome(trial, losses, times_s, first.evaluations_s, total_s, step_cpu_s, first.load, output, joins_s)


@contextmanager
def trial_directory(trial: Trial) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="time-to-loss-", ignore_cleanup_errors=True) as name, ExitStack() as stack:
        Path(name, "trial.json").write_bytes(msgspec.json.encode(trial))
        if trial.cluster.is_timed:
            stack.enter_context(fork_server.bypassed())
        yield Path(name)


def score_weights(trial: Trial, directory: Path) -> list[tuple[int, float]]:
    """Returns the loss on all held-out samples for each file of weights, by step."""
    recipe = RECIPES[trial.model]
    model = recipe.model().eval()
    _, held_out = recipe.draw_samples(1)
    parameters = trained_parameters(model)
    losses = []
    for path in directory.glob("*.weights"):
        vector_to_parameters(torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.float32), parameters)
        with torch.no_grad():
            loss = torch.stack([model(batch) for batch in held_out.split(_SCORED_BATCH_SIZE)]).mean()
        losses.append((int(path.stem), loss.item()))
    return sorted(losses)


@dataclass(frozen=True)
class PacelineHosts:
    """Starts paceline's commands on the first of the machines, each of which has its own disk and SSH server."""

    machines: Machines
    trial: Trial
    directory: Path
    exit_stack: ExitStack

    @property
    def names(self) -> str:
        """The value of ``--hosts``."""
        return ",".join(["localhost", *(host.address for host in self.machines.hosts[1:])])

    def start_run(self) -> subprocess.Popen[bytes]:
        """Machines that are reached by SSH have the pretrained model already. Invited ones must fetch it."""
        for cache in self.machines.caches[: 1 if self.trial.method.is_open else None]:
            _copy_pretrained_model(RECIPES[self.trial.model].pretrained_name, cache)
        script = Path(ROOT, *self.trial.method.module.split(".")).with_suffix(".py")
        kind = "trainer" if self.trial.method.uses_trainer else "wrap"
        options = {f"PACELINE_{name.upper()}": value for name, value in self.trial.method.options}
        where = () if self.trial.method.is_open or len(self.machines.hosts) == 1 else ("--hosts", self.names)
        return self.start("run", *where, "--script-kind", kind, str(script), str(self.directory), **options)

    def join_others(self) -> dict[float, subprocess.Popen[bytes]]:
        """Invites the other machines at even intervals of the first minute. Returns their commands by start time."""
        start_s = time.monotonic()
        num_hosts = len(self.machines.hosts)
        self.machines.wait(lambda: "paceline invite" in (self.directory / "0.log").read_text(), "the open run")
        processes = {}
        for machine in range(1, num_hosts):
            sleep_until(start_s + _JOIN_WINDOW_S * machine / num_hosts)
            invitation = self.machines.shared_directory / f"invitation-{machine}"
            invitation.write_text(self.machines.paceline(0, "invite").end().out)
            processes[time.monotonic()] = self._start_on(machine, "join", "--yes", "--invitation", str(invitation))
        return processes

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        return self._start_on(0, *arguments, **variables)

    def _start_on(self, machine: int, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        command = [*self.machines.command_prefix(machine), sys.executable, "-m", "paceline", *arguments]
        environment = os.environ | variables | {"PATH": self.machines.path_with_keys}
        with (self.directory / f"{machine}.log").open("ab") as log:
            process = self.exit_stack.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        self.exit_stack.callback(self.machines.kill, machine)
        return process


@contextmanager
def paceline_hosts(trial: Trial, directory: Path) -> Iterator[PacelineHosts]:
    variables = "OMP_NUM_THREADS PYTHONPATH HF_HUB_OFFLINE TOKENIZERS_PARALLELISM"
    num_hosts = len(trial.cluster.speeds)
    guests: dict[int, dict[int, int]] = {machine: {} for machine in range(1, num_hosts) if trial.method.is_open}
    if guests and trial.cluster.round_trip_s:
        raise TrialError("machines behind NAT cannot be given a latency")
    prefixes = _pinning_prefixes(trial.cluster)
    with (
        start_machines(
            num_hosts, directory, variables=variables, cgroup_prefixes=prefixes, nat=guests, without_sshd=guests
        ) as machines,
        shaped_links(machines.public_hosts, trial.cluster),
        ExitStack() as exit_stack,
    ):
        yield PacelineHosts(machines, trial, directory, exit_stack)


def _pinning_prefixes(cluster: Cluster) -> list[tuple[str, ...]]:
    return [("taskset", "--cpu-list", str(core)) for core in cluster.cores]


def _copy_pretrained_model(name: str, cache: Path) -> None:
    if name:
        folder = Path("hub", f"models--{name.replace('/', '--')}")
        shutil.copytree(Path(os.environ["HF_HOME"], folder), cache / "huggingface" / folder, symlinks=True)


@contextmanager
def _run_paceline(trial: Trial, directory: Path) -> Iterator[_Launch]:
    with paceline_hosts(trial, directory) as hosts:
        first = hosts.start_run()
        start_s = time.monotonic()
        joins = hosts.join_others() if trial.method.is_open else {}
        yield _Launch([first, *joins.values()], start_s, [*joins])


@contextmanager
def _run_ranks(trial: Trial, directory: Path) -> Iterator[_Launch]:
    cluster = trial.cluster
    with some_hosts(len(cluster.speeds), _pinning_prefixes(cluster)) as hosts, shaped_links(hosts, cluster):
        workers = []
        try:
            for rank in range(len(hosts)):
                workers.append(_start_worker(trial, hosts, rank, directory))
            yield _Launch(workers, time.monotonic())
        finally:
            _kill_processes(workers, hosts)


def _start_worker(trial: Trial, hosts: Sequence[Host], rank: int, directory: Path) -> subprocess.Popen[bytes]:
    variables = {
        "RANK": rank,
        "WORLD_SIZE": len(hosts),
        "LOCAL_WORLD_SIZE": 1,
        "MASTER_ADDR": hosts[0].address,
        "MASTER_PORT": 29500,
        "HOST_ADDRESS": hosts[rank].address,
        "GLOO_SOCKET_IFNAME": hosts[rank].interface,
    }
    is_plain_python = trial.method.library == "alone"
    environment = os.environ | {name: str(value) for name, value in variables.items() if not is_plain_python}
    environment |= malloc_environment(environment)  # as paceline's workers have it
    command = [*hosts[rank].exec_prefix, sys.executable, "-m", trial.method.module, str(directory)]
    with (directory / f"{rank}.log").open("wb") as log:
        return subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)


def wait_for_processes(workers: Sequence[subprocess.Popen[bytes]], directory: Path, timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    while True:
        exit_codes = [worker.poll() for worker in workers]
        if set(exit_codes) == {0} or (directory / "diverged").exists():
            return
        if any(exit_codes) or time.monotonic() > deadline_s:
            rank = next((rank for rank, code in enumerate(exit_codes) if code), 0)
            reason = f"process {rank} failed" if any(exit_codes) else f"a run took over {timeout_s:g} s (--timeout)"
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
