"""``benchmarks.time_to_loss --faults``: runs paceline's trial with one fault after the other, and measures each one.

A fault's cost is what the steps after it take more than as many steps before the first fault.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.trial_runner import PacelineHosts, TrialError, paceline_hosts, score_weights, trial_directory
from benchmarks.harness.trials import STEP_LOG, Trial

ROWS = ("paceline", "trainer")
MIN_STEPS = 110
_WARMUP_STEPS = 4
_WINDOW_STEPS = 20
_STANDBY = 1  # the only machine that trains through all faults
_POLL_INTERVAL_S = 0.05
_MAX_WAIT_S = 300.0  # for the steps after one fault


class FaultCost(NamedTuple):
    name: str
    seconds: float
    repeated_steps: int
    size_bytes: float  # on the standby's link, in both directions
    num_steps: int  # of the measurement

    def minus(self, baseline: FaultCost) -> FaultCost:
        ratio = self.num_steps / baseline.num_steps
        return self._replace(
            seconds=self.seconds - ratio * baseline.seconds, size_bytes=self.size_bytes - ratio * baseline.size_bytes
        )


class FaultyOutcome(NamedTuple):
    costs: list[FaultCost]  # the first one is the whole window without a fault
    total_s: float
    loss: float
    output: str  # of the first machine


def run_with_faults(trial: Trial, timeout_s: float) -> FaultyOutcome:
    """Runs the trial with four faults in a row. Needs at least three machines. Raises TrialError."""
    with trial_directory(trial) as directory:
        (directory / STEP_LOG).touch()
        with paceline_hosts(trial, directory) as hosts:
            start_s = time.monotonic()
            run = _FaultyRun(hosts, directory, start_s + timeout_s)
            machines = hosts.machines
            last = len(machines.hosts) - 1
            run.warm_up()
            baseline = run.measure(f"none: all of {_WINDOW_STEPS} steps", lambda: None)
            costs = [
                run.measure("a machine is lost", lambda: machines.lose(last)),
                run.measure("it returns", run.plug_last_machine),
                run.measure("Ctrl-C, and the resume", run.stop_and_resume),
                run.measure("the first machine is lost", lambda: machines.lose(0)),
            ]
            machines.wait_timeout_s = timeout_s
            machines.await_all_exited()
            total_s = time.monotonic() - start_s
        *earlier, _ = sorted(directory.glob("*.weights"), key=lambda path: path.stat().st_mtime)
        for path in earlier:
            path.unlink()
        ((_, loss),) = score_weights(trial, directory)
        costs = [cost.minus(baseline) for cost in costs]
        return FaultyOutcome([baseline, *costs], total_s, loss, (directory / "0.log").read_text())


def format_costs(costs: Sequence[FaultCost]) -> str:
    lines = ["| fault | seconds | repeated steps | MB on the standby's link |", "| --- | --- | --- | --- |"]
    lines += [f"| {name} | {seconds:.1f} | {steps} | {size / 1e6:.1f} |" for name, seconds, steps, size, _ in costs]
    return "\n".join(lines)


class _FaultyRun:
    def __init__(self, hosts: PacelineHosts, directory: Path, deadline_s: float) -> None:
        self._hosts = hosts
        self._directory = directory
        self._deadline_s = deadline_s
        self._process = hosts.start_run()

    def warm_up(self) -> None:
        self._wait_for_step(_WARMUP_STEPS)

    def measure(self, name: str, cause_fault: Callable[[], object]) -> FaultCost:
        standby = self._hosts.machines.hosts[_STANDBY]
        first_step = max(self._steps_since(0.0))
        start_s = time.monotonic()
        start_bytes = standby.count_bytes()
        cause_fault()
        last_step = max(first_step + _WINDOW_STEPS, max(self._steps_since(0.0)) + _WINDOW_STEPS // 2)
        self._wait_for_step(last_step)
        repeated_steps = len({step for step in self._steps_since(start_s) if step < first_step})
        size_bytes = standby.count_bytes() - start_bytes
        return FaultCost(name, time.monotonic() - start_s, repeated_steps, size_bytes, last_step - first_step)

    def plug_last_machine(self) -> None:
        """Returns when all machines train again."""
        hosts = self._hosts.machines.hosts
        hosts[-1].plug()
        start_s = time.monotonic()
        self._wait_until(lambda: len({host for _, host in self._read_steps(start_s)}) == len(hosts))

    def stop_and_resume(self) -> None:
        self._process.send_signal(signal.SIGINT)
        try:
            self._process.wait(self._deadline_s - time.monotonic())
        except subprocess.TimeoutExpired:
            raise self._failure() from None
        self._process = self._hosts.start("resume")

    def _wait_for_step(self, step: int) -> None:
        self._wait_until(lambda: max(self._steps_since(0.0), default=0) >= step)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline_s = min(self._deadline_s, time.monotonic() + _MAX_WAIT_S)
        while not condition():
            if time.monotonic() > deadline_s or self._process.poll() not in (None, -signal.SIGKILL):
                raise self._failure()
            time.sleep(_POLL_INTERVAL_S)

    def _steps_since(self, since_s: float) -> list[int]:
        return [step for step, _ in self._read_steps(since_s)]

    def _read_steps(self, since_s: float) -> list[tuple[int, str]]:
        *lines, _ = (self._directory / STEP_LOG).read_text().split("\n")
        return [(int(step), host) for time_s, step, host, _ in map(str.split, lines) if float(time_s) > since_s]

    def _failure(self) -> TrialError:
        output = (self._directory / "0.log").read_text()[-3000:]
        what = "the run has failed, has ended before the last fault, or took too long (--timeout)"
        return TrialError(f"{what}:\n{output}\n{self._hosts.machines.report()}")
