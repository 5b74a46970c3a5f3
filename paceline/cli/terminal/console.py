"""Prints what happens in a run: a header, the progress, the script's output, and a last line with the result.

On a terminal, the progress line is redrawn in place, at most ten times a second. In a file or pipe, a new line is
printed every ten seconds.

The progress line is hidden while the script's last line is unfinished, such as a tqdm bar or the prompt of ``input()``.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TextIO

from rich.console import Console as Screen
from rich.text import Text

import paceline
from paceline.cli.terminal import formatting
from paceline.cli.terminal.host_info import machine
from paceline.cli.terminal.output import screen as new_screen
from paceline.cli.terminal.progress import ProgressLine, RunProgress
from paceline.config import Job
from paceline.errors import format_names
from paceline.events import Epoch, LongWait, Metric, Notice, Output, Record, Started, Summary, Wrapped

REDRAW_S = 0.1
PLAIN_LINE_S = 10.0
AWAY_S = 1.0  # seconds to hide the progress line after a script's tqdm bar ends, in case another bar follows
BAR_CELLS = 20
MAX_VALUES = 3  # number of values from ``run.log`` that are shown beside the loss
ERASE = "\r\x1b[2K\x1b[0m"  # go to the start of the line, erase it, reset colours
# Kinds of events that are not printed: they are routine, or the run's header or final error already reports them.
SILENT = {"join", "leave", "resume", "failed", "died"}
LOUD = ("warning: ", "first step not compared: ")  # lines that begin so are printed even with --quiet


class Console:
    """Prints paceline's own lines to ``screen`` and the script's output to ``output``, possibly the same stream.

    ``live``: redraw the progress line in place. ``quiet``: print only warnings and the script's output.
    """

    def __init__(
        self,
        job: Job,
        screen: Screen,
        output: TextIO,
        *,
        live: bool,
        quiet: bool = False,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._job, self._screen, self._output, self._quiet, self._now = job, screen, output, quiet, now
        self._live = live and not quiet
        self._same = screen.file is output or (screen.file.isatty() and output.isatty())
        self.progress = RunProgress(job)
        self._due_s = now() + (REDRAW_S if live else PLAIN_LINE_S)
        self._drawn = ""  # the progress line on the screen
        self._open = ""  # the last line of the script's output, while it has no newline
        self._printed_s = 0.0  # time of the script's last output
        self._stale = False  # True if steps have finished since the progress line was last drawn
        self._waiting: LongWait | None = None  # shown instead of speed and ETA while workers wait long
        # Messages of workers' exceptions, held back until it is known whether the run continues
        self._raised = list[str]()
        self.summary: Summary | None = None
        self.directory: str | None = None
        self.has_lost = False  # True if a process died during the run

    def __call__(self, record: Record) -> None:
        match record:
            case Metric():
                self.progress.add(record)
                self._stale = True
                self._tick()
            case Output():
                self._print(record.text)
                if self._live and self._stale:
                    self._tick()  # catches up on steps that were not drawn because redraws are rate-limited
            case LongWait() if self._live:
                self._waiting = record if record.whom else None
                self._due_s = self._due_s if record.whom else 0.0  # no further record may come to redraw the line
                self._tick()
            case Epoch():
                self.progress.epoch_begins(record)
            case Started():
                self.progress, self._waiting = RunProgress(self._job), None  # the run may have restarted
                if record.directory != self.directory:
                    self.log(f"run {formatting.format_path(Path(record.directory))}")
                self.directory = record.directory
            case Wrapped():
                line = f"{self._job.name} · {formatting.count(record.parameters)} parameters · {record.optimizer}"
                if record.groups or record.reason:
                    line += f" · gradients by {record.groups or 'shared memory'}"
                self.log(f"{line} ({record.reason})" if record.reason else line)
            case Notice():
                self.has_lost |= record.kind == "died"
                # A worker's exception: printed later if the worker is replaced, else reported as the run's final error
                if record.kind == "raised":
                    self._raised.append(stamped(record.text))
                elif self._quiet and record.kind == "warning":
                    new_screen(is_stderr=True).print(record.text, soft_wrap=True)
                elif record.text.startswith("warning: ") or record.kind == "compared":
                    self.log(record.text)
                # Print a process's death only if training continues. Otherwise the run's final error reports it.
                elif record.kind not in SILENT or (record.kind == "died" and not record.ends_run):
                    self.log(*self._raised)
                    self._raised.clear()
                    self.log(stamped(record.text))
            case Summary():
                self.summary = record
                self.clear()

    def log(self, *lines: str | Text) -> None:
        """Prints paceline's own lines above the progress line. With --quiet, prints only warnings, to stderr."""
        if self._quiet:
            for line in lines:
                if str(line).startswith(LOUD):
                    new_screen(is_stderr=True).print(line, soft_wrap=True)
            return
        self._redraw(ERASE)
        if self._same:
            self.end_line()
        for line in lines:
            self._screen.print(line, soft_wrap=True)
        self._redraw(self._drawn)

    def clear(self) -> None:
        """Erases the progress line, and stops drawing it."""
        self._redraw(ERASE)
        self._drawn, self._live = "", False

    def end_line(self) -> None:
        if self._open:
            self._print("\n")

    def _tick(self) -> None:
        now = self._now()
        if now < self._due_s or self._quiet:
            return
        if self._open and self._same:
            if not self._live or now < self._printed_s + PLAIN_LINE_S:
                return
            self.end_line()  # ends the script's unfinished line, to print the progress below
        self._stale = False
        if self._live:
            self._due_s = now + REDRAW_S
            standing, width = self.progress.standing(), self._screen.width - 1
            line = waiting_line(standing, self._waiting, width) if self._waiting else live_line(standing, width)
            with self._screen.capture() as capture:
                self._screen.print(line, end="")
            self._drawn = capture.get()
            self._redraw(ERASE + self._drawn)
        else:
            self._due_s = now + PLAIN_LINE_S
            self._screen.print(plain_line(self.progress.standing()), soft_wrap=True)

    def _print(self, text: str) -> None:
        self._redraw(ERASE)
        self._output.write(text)
        self._output.flush()
        was_open, self._open = self._open, re.split("[\r\n]", self._open + text)[-1]
        self._printed_s = self._now()
        if self._same and (was_open or self._open):
            self._drawn, self._due_s = "", max(self._due_s, self._printed_s + AWAY_S)
        self._redraw(self._drawn)

    def _redraw(self, text: str) -> None:
        if self._drawn:
            self._screen.file.write(text)
            self._screen.file.flush()


def stamped(text: str) -> str:
    """Prefixes the text with the current time: ``14:03:09 text``."""
    return f"{time.strftime('%H:%M:%S')} {text}"


_STARTERS = {"ray": "Ray", "ssh": "SSH"}


def header(job: Job) -> str:
    version = paceline.__version__.removesuffix(".0")
    workers = formatting.plural(job.workers, "worker")
    servers = formatting.plural(job.servers, "server") if job.servers else ""
    if job.engine == "local":
        processes = f"{workers} and {servers} on" if servers else f"{workers} on"
    else:
        processes = f"{workers} started by {_STARTERS.get(job.engine, job.engine)}, "
        if job.server_hosts != 1:  # several hosts, or 0 if Ray has not chosen the hosts yet
            where = f" on {job.server_hosts} machines" * job.servers_apart
            processes += f"{servers}{where}, coordinator on"
        else:
            processes += f"{servers} and coordinator {'alone ' * job.servers_apart}on" if servers else "coordinator on"
    coded = "" if job.codec == "none" or job.engine == "local" else f" · codec {job.codec}"
    layout = "" if job.layout == "none" else f" · layout {job.layout}"
    parties = f" · parties {', '.join(job.parties)}" if job.parties else ""
    steps = f" · {step_text(job.batches_per_step, job.audit)}" if job.batches_per_step else ""
    how = f"pace {job.pace}{steps}{layout}{coded}{parties}"
    return f"paceline {version} · {processes} this machine ({machine()}) · {how}"


def step_text(batches: int, audit: float) -> str:
    """Describes ``--batches-per-step`` and ``--audit`` (the fraction of steps in which a second worker recomputes a
    batch): ``4 batches per step, 1 % of the steps audited``."""
    audited = f", {100 * audit:g} % of the steps audited" if audit else ""
    return f"{formatting.plural(batches, 'batch', 'es')} per step{audited}"


def live_line(standing: ProgressLine, width: int) -> Text:
    """Returns the progress line, at most ``width`` characters wide. A narrow line has fewer values and no bar."""
    fullest, shorter, shortest = ("  ".join(_facts(standing, *told)) for told in ((True, True), (False, True), ()))
    line = Text(standing.label, style="bold", no_wrap=True)
    room = width - len(standing.label) - 2
    for facts in (fullest, shorter):
        cells = min(BAR_CELLS, room - 1 - len(facts))
        if standing.share is not None and cells >= BAR_CELLS // 2:
            halves = round(standing.share * cells * 2)
            full = "━" * (halves // 2) + "╸" * (halves % 2)
            # The unfinished part of the bar is drawn thinner, so that the two parts differ even without colours
            rest = "─" * (cells - len(full))
            line.append(f" {full}", style="not bold cyan").append(rest, style="not bold bright_black")
            break
    else:
        facts = next((facts for facts in (fullest, shorter) if len(facts) <= room), shortest)
    line.append(f"  {facts}", style="not bold")
    line.truncate(max(width, 1), overflow="ellipsis")
    return line


def waiting_line(standing: ProgressLine, waiting: LongWait, width: int) -> Text:
    """Returns the progress line during a long wait: ``epoch 2   45 %  waiting for worker 1 (0:07)``."""
    wait = f"waiting for {format_names(waiting.whom)} ({formatting.clock(waiting.seconds)})"
    line = Text.assemble((standing.label, "bold"), f"  {_facts(standing)[0]}  ", (wait, "yellow"), no_wrap=True)
    line.truncate(max(width, 1), overflow="ellipsis")
    return line


def plain_line(standing: ProgressLine) -> str:
    return "  ".join([standing.label, *_facts(standing, logged=True, sent=True)])


def _facts(standing: ProgressLine, logged: bool = False, sent: bool = False) -> list[str]:
    """Returns the items of the progress line, such as loss, speed and ETA. ``logged``: include the values from
    ``run.log``. ``sent``: include the bytes sent."""
    share = standing.share
    facts = [f"{formatting.percent(share):>5}" if share is not None else f"step {standing.done:,}"]
    if standing.loss is not None:
        facts.append(f"loss {formatting.loss(standing.loss)}")
    if logged:
        facts += logged_values(standing.values)
    if standing.samples_per_s > 0:
        facts.append(f"{formatting.rate(standing.samples_per_s)} samples/s")
    if sent and standing.bytes_sent:
        facts.append(f"sent {formatting.size(standing.bytes_sent)}")
    if standing.left_s is not None:
        facts.append(f"{'epoch ' * standing.is_of_epoch}ETA {formatting.clock(standing.left_s)}")
    return facts


def logged_values(values: Mapping[str, float | None]) -> list[str]:
    return [f"{name} {formatting.number(value)}" for name, value in [*values.items()][-MAX_VALUES:]]


def result_line(summary: Summary, *more: str) -> str:
    """Returns ``done in 0:58 · loss 1.98 · waited 4 % of the time``, with ``more`` after the loss."""
    seconds = formatting.duration(summary.seconds)  # excludes start-up time, as the printed speed does
    parts = [f"done in {seconds}" if summary.status == "done" else f"{summary.status} after {seconds} of training"]
    if not summary.steps:
        parts = [summary.status]  # without steps, the time of training is unknown
    if summary.loss is not None:
        parts.append(f"loss {formatting.loss(summary.loss)}")
    parts += [*logged_values(summary.values), *more]
    if summary.steps:
        if summary.samples or not summary.seconds:
            parts.append(f"{formatting.rate(summary.samples_per_s)} samples/s")
        else:  # the number of samples is unknown if the script has not wrapped its DataLoader
            parts.append(f"{formatting.rate(summary.steps / summary.seconds)} steps/s")
        parts.append(f"waited {formatting.percent(summary.waiting)} of the time")
        if summary.staleness >= 0.05:
            parts.append(f"staleness {summary.staleness:.1f}")
        if summary.dropped:
            parts.append(f"{summary.dropped:,} gradients came too late")
    else:
        parts.append("no step was recorded")
    return " · ".join(parts)


def energy_line(summary: Summary) -> str:
    """Returns a line with the energy, if known, and the CPU time that a run used, in total and per 1,000 samples.
    Returns "" if the CPU time was not measured."""
    if summary.cpu_s is None:
        return ""
    cpu = f"{formatting.rate(summary.cpu_s)} CPU seconds"
    if summary.cpu_s_per_1000 is not None:
        cpu += f", {formatting.rate(summary.cpu_s_per_1000)} for 1,000 samples"
    if summary.energy_j is None:
        return cpu
    each = summary.energy_j_per_1000
    more = f", {formatting.energy(each)} for 1,000 samples" if each is not None else ""
    return f"{formatting.energy(summary.energy_j)} by {summary.energy_from}, other programs included{more}; {cpu}"
