"""Kills a worker halfway through ``paceline demo``, and reports whether training still used each sample exactly
once."""

from __future__ import annotations

from paceline.cli.terminal.console import Console, with_timestamp
from paceline.cli.terminal.formatting import count_with_plural_noun
from paceline.config import Job
from paceline.events import Metric, Notice, Record, Started
from paceline.system.processes import kill_process

VICTIM_RANK = 1  # the worker to kill; not worker 0, which prints the script's output


class DemoWorkerKiller:
    """Forwards a run's events to ``console``, and kills worker 1 once half of the ``samples`` have been trained on."""

    def __init__(self, job: Job, samples: int, console: Console) -> None:
        self._job = job
        self._dataset_size = samples
        self._console = console
        self._victim_pid: int | None = None
        self._trained_samples = 0
        self._kill_step = 0  # the step after which the worker was killed; 0 if it was not killed
        self._samples_per_full_step = 0  # number of samples in a step to which all workers contribute
        self._steps_without_victim = 0  # number of steps taken while the killed worker was missing
        self._is_victim_replaced = False
        self.samples_per_s: float | None = None  # mean training speed before the worker was killed

    def __call__(self, record: Record) -> None:
        self._console(record)
        match record:
            case Started(processes=processes):
                self._victim_pid = next(
                    (process.pid for process in processes if (process.role, process.rank) == ("worker", VICTIM_RANK)),
                    None,
                )
            case Notice(kind="died", rank=rank) if rank == VICTIM_RANK:
                self._victim_pid = None  # the worker is dead, and its PID may be reused by another process
            case Metric():
                self._trained_samples += record.samples
                if self._kill_step:
                    self._is_victim_replaced |= (
                        self._steps_without_victim > 0 and record.samples == self._samples_per_full_step
                    )
                    self._steps_without_victim += (
                        not self._is_victim_replaced and record.samples < self._samples_per_full_step
                    )
                elif self._victim_pid is not None and 2 * self._trained_samples >= self._dataset_size:
                    self._samples_per_full_step = record.samples
                    self._kill_worker(self._victim_pid, record)

    def _kill_worker(self, pid: int, metric: Metric) -> None:
        self.samples_per_s = self._console.progress.steady_samples_per_s
        self._kill_step = metric.step
        self._console.log(with_timestamp(f"killing worker {VICTIM_RANK} (kill -9 {pid}), to show what happens then"))
        kill_process(pid)

    def recovery_report_lines(self) -> list[str]:
        """Returns the lines to print after the run: how many steps ran without the killed worker, and how many samples
        were trained on."""
        if not self._kill_step:
            return []
        kill_line = f"worker {VICTIM_RANK} was killed after step {self._kill_step}"
        if not self._job.pace.averages_gradients:
            kill_line += ", and the others went on"
        elif self._is_victim_replaced:
            kill_line += (
                f"; the others made {count_with_plural_noun(self._steps_without_victim, 'step')} until another process "
                f"had taken "
                f"its place"
            )
        verdict = ": none lost, none twice" if self._trained_samples == self._dataset_size else ""
        return [kill_line, f"{self._dataset_size:,} samples in the data, {self._trained_samples:,} counted{verdict}"]
