"""Runs the scripts of this directory with the real commands, and compares their results with plain PyTorch."""

from __future__ import annotations

import json
import re
import shutil
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import CommandResult, Runner, RunningCommand
from tests.support.thresholds import oracles, task
from tests.support.thresholds.sizes import find_width
from tests.support.timeouts import scaled_timeout

TIMEOUT_S = 600.0
_SCRIPTS = Path(__file__).parent


@dataclass(frozen=True)
class Case:
    """A run with two workers on one host, or with one worker on each of several hosts.

    ``has_lone_step``: an epoch ends with a step of one worker. Otherwise one batch of the last step is short, unless
    the script is for DDP or takes local steps. ``draws``: how often a sampler of the script's own draws each sample in
    an epoch. ``kill_epoch``, ``stop_epoch``: the epoch in which worker 1 is killed, and that of a Ctrl-C."""

    hosts: int
    size: str
    epochs: int = 7
    steps_per_epoch: int = 3
    optimizer: str = "sgd"
    has_lone_step: bool = False
    is_frozen: bool = False
    is_ddp: bool = False
    reads_gradients: bool = False
    local_steps: int = 0
    draws: int = 0
    kill_epoch: int = 0
    stop_epoch: int = 0

    @property
    def num_workers(self) -> int:
        return max(self.hosts, 2)

    @property
    def num_samples(self) -> int:
        per_step = self.num_workers * task.BATCH_SIZE
        if self.is_ddp or self.local_steps:
            return per_step * self.steps_per_epoch
        return per_step * self.steps_per_epoch + (1 if self.has_lone_step else -1)

    @property
    def script_arguments(self) -> list[str]:
        values = {"width": find_width(self.size), "samples": self.num_samples, "epochs": self.epochs}
        values |= {"optimizer": self.optimizer, "draws": self.draws}
        values |= {"kill-epoch": self.kill_epoch, "stop-epoch": self.stop_epoch}
        switches = ["--frozen"] * self.is_frozen + ["--reads-gradients"] * self.reads_gradients
        return [*(f"--{name}={value}" for name, value in values.items()), *switches]


@contextmanager
def start_hosts(count: int, directory: Path, **options: object) -> Iterator[Machines]:
    """Like ``start_machines``, but skips the test where that cannot work."""
    if why := unavailable_reason():
        pytest.skip(why)
    if SERVER is None or not shutil.which("ssh"):
        pytest.skip("sshd is not installed (openssh-server)")
    with start_machines(count, directory, timeout_s=TIMEOUT_S, **options) as machines:
        yield machines


def format_hosts(machines: Machines) -> str:
    return ",".join(["localhost", *(host.address for host in machines.hosts[1:])])


@contextmanager
def prepare_training(case: Case, directory: Path) -> Iterator[Training]:
    script = "ddp_script.py" if case.is_ddp else "wrapped_script.py"
    files = {name: (_SCRIPTS / name).read_text() for name in ("task.py", "probes.py")}
    files["train.py"] = (_SCRIPTS / script).read_text()
    if case.is_ddp and not case.reads_gradients:  # paceline averages in backward even if the read is never called
        files["task.py"] = re.sub(r"\.grad\b", ".never_read", files["task.py"])
    if case.hosts > 1:
        with start_hosts(case.hosts, directory) as machines:
            for name, text in files.items():
                machines.write(name, text)
            yield Training(case, directory, machines, lambda *words: machines.paceline(0, *words))
    else:
        for name in ("work", "board"):
            (directory / name).mkdir()
        with closing(Runner(directory / "work", TIMEOUT_S)) as runner:
            for name, text in files.items():
                runner.write(name, text)
            yield Training(case, directory, None, lambda *words: runner.start("-m", "paceline", *words))


class Training:
    """One run of a case, with its resumes."""

    def __init__(
        self, case: Case, directory: Path, machines: Machines | None, paceline: Callable[..., RunningCommand]
    ) -> None:
        self.case = case
        self.shared = directory / "board"
        self.machines = machines
        self._project = machines.disks[0] if machines else directory / "work"
        self._paceline = paceline

    @property
    def paths(self) -> set[str]:
        """The paths that all workers have taken in epoch 3, as ``probes.py`` names them."""
        by_rank = [set((self.shared / f"paths-{rank}").read_text().split()) for rank in range(self.case.num_workers)]
        return set.intersection(*by_rank)

    @property
    def checkpoints(self) -> list[Path]:
        return [*self._project.glob("runs/*/checkpoints/step-*")]

    def start(self, *more_options: str) -> RunningCommand:
        options = ["--hosts", format_hosts(self.machines)] if self.machines else ["--workers", "2"]
        options += ["--pace", f"local:{self.case.local_steps}"] if self.case.local_steps else []
        script = "train.py", f"at:{self.shared}", *self.case.script_arguments
        return self._paceline("run", *options, *more_options, *script)

    def run(self, *options: str) -> None:
        """Trains until the script ends, or until the case's Ctrl-C."""
        running = self.start(*options)
        if self.case.stop_epoch:
            self.wait(running, (self.shared / "paused").exists)
            running.signal(signal.SIGINT)
            self.wait(running, lambda: "stopping after this step" in self.read_events())
            (self.shared / "released").touch()
        self.end(running, 130 if self.case.stop_epoch else 0)

    def resume(self, *words: str) -> CommandResult:
        return self.end(self._paceline("resume", *words), 0)

    def end(self, running: RunningCommand, code: int) -> CommandResult:
        ended = running.end()
        print(ended.out, ended.err)  # pytest shows this if a later check fails
        assert ended.code == code
        return ended

    def wait(self, running: RunningCommand, condition: Callable[[], bool]) -> None:
        start_s = time.monotonic()
        while not condition():
            has_ended = Path(f"/proc/{running.pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
            assert not has_ended, running.end().err
            assert time.monotonic() < start_s + scaled_timeout(TIMEOUT_S / 2), self.read_events()
            time.sleep(0.1)

    def read_events(self) -> str:
        return "".join(path.read_text() for path in self._project.glob("runs/*/events.jsonl"))

    def check(self) -> None:
        """Checks the samples of each epoch, that all workers agree, and that they agree with one process."""
        case = self.case
        assert (self.shared / "killed").exists() == bool(case.kill_epoch)
        steps = self._read_steps()
        for epoch in range(1, case.epochs + 1):
            samples = Counter(n for step in steps for each in step if each["epoch"] == epoch for n in each["samples"])
            assert samples == dict.fromkeys(range(case.num_samples), case.draws or 1), f"epoch {epoch}"
        for number, step in enumerate(steps, 1):
            if number % (case.local_steps or 1) == 0:
                assert len({each["checksum"] for each in step}) == 1, f"the replicas differ after step {number}"

        model = task.Model(find_width(case.size), is_frozen=case.is_frozen)
        expected = oracles.train(
            model, case.optimizer, steps, case.local_steps, rescales=case.reads_gradients or not case.is_ddp
        )
        files = [self.shared / f"result-{rank}.pt" for rank in range(case.num_workers)]
        results = [torch.load(path, mmap=True) for path in files]  # noqa: TID251  # the script's own files
        oracles.assert_same_training(results[0]["weights"], expected.weights, expected.initial_weights)
        oracles.assert_same_training(results[0]["copy"], expected.copy, expected.initial_weights)
        for result in results:
            torch.testing.assert_close(result["weights"], results[0]["weights"], rtol=0, atol=0)
            torch.testing.assert_close(result["copy"], results[0]["copy"], rtol=0, atol=0)
            if case.reads_gradients:
                assert result["norms"] == pytest.approx(expected.gradient_norms, rel=1e-3)
            if not case.is_ddp:
                values = torch.arange(task.count_summed_values(find_width(case.size)))
                assert torch.equal(result["sum"], values * sum(range(case.num_workers + 1)))
        for path in files:  # pytest keeps the directories of its last runs
            path.unlink()

    def _read_steps(self) -> list[list[dict]]:
        """Returns the workers' records of each step, by rank. Leaves out the batches that a restart has replayed."""
        first_records = {}
        for record in map(json.loads, (self.shared / "steps.jsonl").read_text().splitlines()):
            first_records.setdefault((record["epoch"], *record["samples"]), record)
        records_by_step = defaultdict(list)
        for record in sorted(first_records.values(), key=lambda each: (each["step"], each["rank"])):
            records_by_step[record["step"]].append(record)
        return [*records_by_step.values()]
