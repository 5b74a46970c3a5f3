"""Runs paceline's trial without waiting for its end, and reads its speed from the workers' log of steps."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from benchmarks.harness.trial_runner import PacelineHosts, TrialError, paceline_hosts, trial_directory
from benchmarks.harness.trials import STEP_LOG, Trial

_TIMEOUT_S = 900.0
_POLL_INTERVAL_S = 0.2


class LoggedStep(NamedTuple):
    """One worker's part of a step."""

    time_s: float
    run_step: int
    host: str
    num_samples: int


@dataclass(frozen=True)
class WatchedRun:
    """The methods that wait raise TrialError if the run ends or hangs."""

    hosts: PacelineHosts
    process: subprocess.Popen[bytes]

    def read_steps(self) -> list[LoggedStep]:
        *lines, _ = (self.hosts.directory / STEP_LOG).read_text().split("\n")
        fields = map(str.split, lines)
        return sorted(LoggedStep(float(at), int(step), host, int(size)) for at, step, host, size in fields)

    def wait_for_samples(self, count: int) -> None:
        self._wait_until(lambda: sum(step.num_samples for step in self.read_steps()) >= count, _TIMEOUT_S)

    def wait_for_steps(self, start_s: float, duration_s: float) -> list[LoggedStep]:
        """Waits until this time span is over, and returns its steps."""
        stop_s = start_s + duration_s
        self._wait_until(lambda: time.monotonic() > stop_s, float("inf"))
        return [step for step in self.read_steps() if start_s < step.time_s <= stop_s]

    def print_output(self, *, is_verbose: bool) -> None:
        """Prints the choices of ``--auto``, or all lines."""
        for line in self._output.splitlines():
            if is_verbose or "auto  " in line:
                print(f"  {line}", flush=True)

    @property
    def _output(self) -> str:
        return (self.hosts.directory / "0.log").read_text()

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            if self.process.poll() is not None or time.monotonic() > deadline_s:
                raise TrialError(f"the run has ended too early, or hangs:\n{self._output[-3000:]}")
            time.sleep(_POLL_INTERVAL_S)


@contextmanager
def start_watched_run(trial: Trial) -> Iterator[WatchedRun]:
    with trial_directory(trial) as directory, paceline_hosts(trial, directory) as hosts:
        (directory / STEP_LOG).touch()
        yield WatchedRun(hosts, hosts.start_run())
