"""Reports a run to the user: metrics, messages, worker 0's output, and how the run has ended."""

from __future__ import annotations

import os
import platform
import shlex
import time
import traceback
from codecs import getincrementaldecoder
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Any, TypeAlias

from paceline import config_file, errors, events
from paceline.config import Job
from paceline.config_conflicts import why_not_balanced
from paceline.core.advice.straggler_report import advice
from paceline.core.epochs import reduce_history
from paceline.core.launcher.recorder import Recorder
from paceline.core.launcher.resume_from import last_key
from paceline.core.launcher.run_files import overwrite
from paceline.core.process.process_config import ProcessConfig
from paceline.core.steps.metrics import Merger
from paceline.protocol import messages
from paceline.protocol.gradient_trend import danger

Failure: TypeAlias = tuple[str, int, messages.Failed]  # role and rank of the process that failed, and its error
RecordQueue: TypeAlias = "SimpleQueue[events.Record | None]"  # records to print; None marks the end of the run
_MAX_NORMS = 200  # number of recent gradient norm measurements that a new one is compared with
_MAX_WAITING = 1000  # worker 0's output is held back while the print queue has more records than this


class UserReports(Recorder):
    """Writes the run's files, and queues records to print. ``documents``: the decoded checkpoint of a resumed run."""

    def __init__(
        self,
        job: Job,
        setup: ProcessConfig,
        directory: Path,
        argv: Sequence[str],
        records: RecordQueue,
        documents: Mapping[str, Any] | None,
    ) -> None:
        after, steps = 0, None
        if documents is not None:
            after, steps = last_key(documents["state"], job), documents["state"]["step"]
            reduce_history.cut(directory, steps)
        super().__init__(job, directory, records.put, argv, resume=steps)
        self._setup, self._records = setup, records
        self._started_s = time.monotonic() - self.offset_s
        self.merger = Merger(self._started_s, after=after, steps=steps or 0)
        self._log_path = directory / "logs" / "worker-0.log"
        self._printed = self._log_path.stat().st_size if self._log_path.exists() else 0  # bytes of log already shown
        self._log: IO[bytes] | None = None
        self._norms: deque[Mapping[str, float | None]] = deque(maxlen=_MAX_NORMS)  # recent gradient norms, by layer
        self._has_warned_of_disk = False
        self._alarms = set[str]()
        self._dangers = set[str]()  # kinds of problems with gradients that the user has been warned of
        self._decoder = getincrementaldecoder("utf-8")("replace")
        self.add_process("front", os.getpid())
        if steps is not None:
            self.note("resume", f"continues from the checkpoint of step {steps:,}")

    def now(self) -> float:
        return round(time.monotonic() - self._started_s, 6)

    # --- during the run ---

    def note(self, kind: str, text: str, role: str = "", rank: int | None = None, *, ends_run: bool = False) -> None:
        self.write(events.Notice(self.now(), kind, text, role, rank, ends_run))

    def alarm(self, text: str, role: str = "", rank: int | None = None) -> None:
        self.note("alarm", text, role, rank)

    def alarm_once(self, text: str) -> None:
        if text not in self._alarms:
            self._alarms.add(text)
            self.alarm(text)

    def add_process(self, role: str, pid: int, rank: int = 0) -> None:
        self.info.processes.append(events.Process(role, rank, pid, platform.node()))

    def write_numbers(self, workers: int, servers: int) -> None:
        """Writes the new numbers of workers and servers to run.json and config.toml, for ``paceline resume``."""
        self.info.workers, self.info.servers = workers, servers
        self.write_info()
        job = replace(self._job, workers=workers, servers=servers)
        text = config_file.dump(job, self._setup.script or None, self._setup.args)
        with suppress(OSError):
            overwrite(self.directory / "config.toml", text.encode())

    def started(self) -> None:
        self._log = self._log_path.open("rb")
        self._log.seek(self._printed)
        self.write(events.Started(str(self.directory), list(self.info.processes)))

    def wrapped(self, what: str, size_bytes: int) -> str:
        """Reports that an optimizer was wrapped, and how much shared memory it uses. Returns the backend that averages
        its gradients, such as "nccl"; "" if shared memory does."""
        optimizer, _, rest = what.partition(" over ")
        parameters, _, way = rest.partition(" parameters")
        groups, reason = way.partition(" by ")[2], way[2:-1] if way.startswith(" (") else ""
        self.write(events.Wrapped(self.now(), int(parameters), size_bytes, optimizer, groups, reason))
        return groups

    def show_steps(self) -> None:
        """Prints the metrics of the steps that all workers have reported."""
        for metric in self.merger.ready():
            self.write(metric)
            if metric.gradients:
                self._warn_of_gradients(metric)
        self.flush()
        if self.write_error is not None and not self._has_warned_of_disk:
            self._has_warned_of_disk = True
            what = f"metrics and events cannot be written to {self.directory}: {self.write_error.strerror}"
            why = "training continues; they are kept in memory, and written when that is possible"
            fix = f"free some space: df -h {shlex.quote(str(self.directory))}"
            self.alarm(errors.warning(what, why=why, fix=fix))

    def _warn_of_gradients(self, metric: events.Metric) -> None:
        """Warns if a layer's gradient is about to vanish or explode; at most once for each of the two."""
        self._norms.append(metric.gradients)
        found = danger(self._norms)
        if found is None or found.kind in self._dangers:
            return
        self._dangers.add(found.kind)
        what = f"at step {metric.step}, the gradient of layer {found.layer} is about to {found.kind}"
        if found.kind == "explode":
            why, fix = f"its norm is {found.ratio:,.0f} times the usual one", "a lower learning rate, or --clip 1"
        else:
            why = f"its norm is {found.ratio:.1g} times that of the layer with the largest one"
            fix = "a normalisation layer, a residual connection, or ReLU instead of sigmoid or tanh"
        self.alarm(errors.warning(what, why=why, fix=fix))

    def show_output(self, *, last: bool = False) -> None:
        """Shows what worker 0 has printed since the last call, also unfinished lines, such as a progress bar. Does
        nothing while many metrics and messages wait to be printed, unless this is the ``last`` call."""
        may_show = last or self._records.qsize() < _MAX_WAITING
        if self._log is not None and may_show and (text := self._decoder.decode(self._log.read(), last)):
            self.write(events.Output(text))

    @property
    def trained_s(self) -> float:
        """Seconds since the first batch began; 0 if no step was finished."""
        return time.monotonic() - self.merger.begun_s if self.merger.begun_s is not None else 0.0

    # --- the end ---

    def broken(self, error: Exception) -> errors.HostError:
        """Writes an error of the launcher itself to a log. Returns the error to raise."""
        what = f"the launcher has failed: {type(error).__name__}: {error}"
        log = self.directory / "logs" / "launcher.log"
        with suppress(OSError):
            log.write_text(traceback.format_exc())
        with suppress(OSError, ValueError):  # ValueError: the files are closed already
            self.close("failed", what, errors.HostError.exit_code, 0.0)
        return errors.HostError(what, fix=f"tail {shlex.quote(str(log))}")

    def conclude(self, reason: str, failure: Failure | None, trained_samples: Iterable[int]) -> None:
        """Reports the end of the run. ``trained_samples``: how many samples each worker has trained on."""
        for worker, samples in enumerate(trained_samples):
            self.merger.add_unreported(worker, samples)
        for metric in self.merger.ready(everything=True):
            self.write(metric)
        for worker, dropped in sorted(self.merger.dropped.items()):
            steps = "1 step" if dropped == 1 else f"{dropped} steps"
            text = f"worker {worker} was too late for {steps}; its samples were trained on again"
            self.note("late", text, "worker", worker)
        if not (self._job.balance or self._job.batches_per_step) and why_not_balanced(self._job) is None:
            option = "PACELINE_BALANCE=1" if self._job.engine == "torchrun" else "--balance"
            self.slow_worker = advice(self.merger.spent, option)
        if self._log is not None:
            self.show_output(last=True)
            self._log.close()
        begun_s = (self.merger.begun_s or self._started_s) - self._started_s
        if failure is None:
            self.close("done", reason, 0, begun_s)
            return
        role, rank, failed = failure
        if failed.traceback:
            log = self.directory / "logs" / f"{role}-{rank}.log"
            with suppress(OSError), log.open("a") as lines:
                lines.write(failed.traceback)
        status = "interrupted" if failed.kind == "Interrupted" else "failed"
        exit_code = failed.exit_code or errors.kind_of(failed.kind).exit_code
        self.close(status, failed.what, exit_code, begun_s)
