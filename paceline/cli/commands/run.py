"""``paceline run``: builds the job, runs it, and prints the result."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Protocol

from paceline.cli.commands.dry_run import dry_run
from paceline.cli.commands.run_monitor import follow_to_end
from paceline.cli.commands.runs import named, resume_command
from paceline.cli.parsing.options import (
    Flags,
    RunOptions,
    ShowFlags,
    flag,
    notes_of_variables,
    resolve,
    show_flags,
)
from paceline.cli.parsing.script import explained, resolve_script, warnings_of_misplaced
from paceline.cli.parsing.script_inspection import words_by_file
from paceline.cli.terminal import formatting
from paceline.cli.terminal.console import Console, energy_line, header, result_line
from paceline.cli.terminal.output import print_json, report, result, screen
from paceline.cli.terminal.progress import RunProgress
from paceline.cli.terminal.slowdown_diagnosis import why_waited
from paceline.config import Job
from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.launcher.merge_traces import TRACE
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_snapshot
from paceline.errors import Interrupted, PacelineError, UsageError
from paceline.events import Metric, Notice, Record, Summary, Wrapped
from paceline.report.plots import gradient_plot, loss_plot
from paceline.report.trackers import tracked
from paceline.run.local_launch import run_here
from paceline.system.machine_limits import usable_cores
from paceline.system.signals import handle_signals

ONLY_SEVERAL_MACHINES = ("ray_address", "gpus", "interface", "port", "standby", "insecure", "codec", "return_timeout")

MEASURED_S = 120.0  # time limit of a speed measurement, in seconds


class Engine(Protocol):
    """A function that trains: starts the processes, calls ``watch`` with each event, and blocks until the run ends."""

    def __call__(
        self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]
    ) -> Summary: ...


class _TimeOver(Exception):
    """Stops the training in ``measure`` when its time is over."""


def measure(job: Job, program: Script, engine: Engine, limit_s: Callable[[RunProgress], float]) -> RunProgress:
    """Measures a script's speed: trains for ``limit_s(progress)`` seconds after the first step, and returns the
    progress, which has the mean speed.

    Stops after MEASURED_S in any case, since a script may never take a step. Must be called in the main thread.
    """
    progress = RunProgress(job)

    def stop(number: int, frame: FrameType | None) -> None:
        raise _TimeOver

    def watch(record: Record) -> None:
        if isinstance(record, Metric):
            progress.add(record)
            if progress.seconds > limit_s(progress):
                raise _TimeOver
        elif isinstance(record, Wrapped):
            progress.parameters += record.parameters

    with suppress(_TimeOver), handle_signals([signal.SIGALRM], stop):
        signal.setitimer(signal.ITIMER_REAL, MEASURED_S)
        try:
            engine(job, program, watch=watch, argv=sys.argv)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    return progress


@dataclass(frozen=True)
class ResultExtras:
    """Extra output for the end of a run.

    ``parts``: items to add to the printed result line. ``keys``: entries to add to the output of ``--json``. ``why``: a
    line that explains why training was slow; "" prints no such line, and None derives it from the run's summary.
    """

    parts: tuple[str, ...] = ()
    keys: Mapping[str, object] = field(default_factory=dict)
    why: str | None = None


def run_script(arguments: Sequence[str], flags: Flags, engine: Engine = run_here) -> int:
    """Runs ``paceline run``. ``arguments``: the script and its arguments; if empty, --config must name the script.
    ``flags`` has no ``auto`` left (``cli/run_command.py``)."""
    show, settings = show_flags(flags, os.environ), resolve(flags, os.environ)
    program = resolve_script(arguments, settings)
    job = settings.job(program.name)
    _check_engine(job, program, settings)
    if show.dry_run:
        return dry_run(job, program, settings, show)
    if job.engine != "local":
        return train_on_hosts(job, program, show)
    return train(job, program, show, engine)


def require_local(job: Job, command: str) -> None:
    """Raises UsageError if Ray or torchrun would start the workers."""
    if job.engine != "local":
        options = {"hosts": None} if job.hosts else {"engine": "local"}
        raise UsageError(f"engine is {job.engine!r}; {command} trains on this machine", options=options)


def torchrun_command(job: Job, program: Script) -> str:
    words = [word.replace("$", "$$") for word in (str(program.path), *program.args)]  # torchrun turns $$ into $
    return shlex.join(["torchrun", "--nproc-per-node", str(job.processes), *words])


def train_on_hosts(
    job: Job,
    program: Script,
    show: ShowFlags,
    resume: LoadedCheckpoint | None = None,
    *,
    before: Callable[[Console], None] = lambda console: None,
) -> int:
    """Trains with workers that Ray or SSH starts, and returns the exit code. ``resume``: the checkpoint to continue
    from."""
    from paceline.starters.ray.ray import RayCluster
    from paceline.starters.ssh.ssh import SshHosts
    from paceline.starters.ssh.ssh_coordinator import SteppedDown

    cluster: RayCluster | SshHosts = RayCluster(job, resume)
    if job.engine == "ssh":
        words = words_by_file(program)
        named = {word.rpartition("=")[2] for word in program.args if os.path.exists(word.rpartition("=")[2])}
        named |= {word for word in set().union(*words.values()) if os.path.exists(word)}
        data = [*map(os.path.abspath, sorted(named))]
        cluster = SshHosts(job, resume, take_snapshot(program), files=[*map(str, words)], data=data)

    def begin(console: Console) -> None:
        before(console)
        cluster.open(console.log)

    def engine(job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        try:
            return cluster.run(job, program, watch=watch, argv=argv)
        except SteppedDown as yielded:
            watch(Notice(0.0, "machine", yielded.what))
            return follow_to_end(yielded.directory, watch)

    try:
        return train(job, program, show, engine, before=begin)
    finally:
        cluster.close()


def _check_engine(job: Job, program: Script, settings: RunOptions) -> None:
    """Raises UsageError for command-line flags that have no effect in this run. The same options are tolerated in
    environment variables, which may be set for other runs."""
    if job.engine == "torchrun":
        raise UsageError(
            "paceline run cannot start torchrun: start the script with torchrun instead",
            why="under torchrun, set options by environment variables, such as PACELINE_PACE=bounded:4",
            fix=torchrun_command(job, program),
        )
    for option in ("workers", "max_workers", "ray_address", "gpus") if job.engine == "ssh" else ():
        if settings.sources[option] == flag(option):
            why = "HOST:N in --hosts starts N workers on a machine" if "workers" in option else ""
            raise UsageError(f"{flag(option)} has no effect with --hosts", why=why, options={option: None})
    if job.engine == "ray" and settings.sources["hosts"] == flag("hosts"):
        raise UsageError("--hosts starts workers over SSH, and engine is 'ray'", options={"engine": None})
    for_parties = ("interface", "port", "return_timeout") if job.parties else ()
    for option in ONLY_SEVERAL_MACHINES if job.engine == "local" else ():
        if settings.sources[option] != flag(option) or option in for_parties:
            continue
        if option == "gpus":
            why = "without Ray, start one worker for each GPU, and move the model there in the script: model.cuda()"
            is_count = job.gpus >= 1 and settings.sources["workers"] != flag("workers")
            workers = {"workers": int(job.gpus)} if is_count else {}
            raise UsageError("--gpus is for runs that Ray starts", why=why, options={"gpus": None, **workers})
        what = f"{flag(option)} is for runs on several machines; this run uses one machine"
        raise UsageError(what, options={"engine": "ray"})


def console_for(job: Job, show: ShowFlags) -> Console:
    ours = screen(is_stderr=show.json)
    is_still = bool(os.environ.get("CI")) or ours.is_dumb_terminal
    return Console(job, ours, sys.stdout, live=ours.file.isatty() and not is_still, quiet=show.quiet)


def train(
    job: Job,
    program: Script,
    show: ShowFlags,
    engine: Engine,
    *,
    before: Callable[[Console], None] = lambda console: None,
    ending: Callable[[Console], ResultExtras] = lambda console: ResultExtras(),
    next_command: str = "",
) -> int:
    """Trains, prints the progress and the result, and returns the exit code. Calls ``before`` ahead of the training and
    ``ending`` after it, if there was no error. ``next_command``: the command to suggest to the user at the end."""
    console = console_for(job, show)
    console.log(header(job))
    console.log(*warnings_of_misplaced(program), *notes_of_variables(os.environ))
    failure: PacelineError | None = None
    more = ResultExtras()
    try:
        watch = tracked(job, console, sys.argv)
        before(console)
        if job.engine != "torchrun":
            console.log(f"loading PyTorch and starting {formatting.plural(job.workers, 'worker')} ...")
        engine(job, program, watch=watch, argv=sys.argv)
        more = ending(console)
    except PacelineError as error:
        failure = explained(error, program)
    finally:
        console.clear()
    with handle_signals([signal.SIGINT], signal.SIG_IGN):  # ignore Ctrl-C while the result is printed
        is_stopped = isinstance(failure, Interrupted)
        typed = sys.argv[1:] if job.engine != "torchrun" else ()
        if failure is not None and not is_stopped:
            console.end_line()
            report(failure, sys.stderr, typed)
        plot = _print_result(console, more, next_command, job)
        if show.json:
            console.end_line()
            print_json(result(job, console.summary, failure, {"plot": plot, **more.keys}))
        if failure is not None and is_stopped:
            console.end_line()
            report(_stopped(failure, console, job), sys.stderr)
    return failure.exit_code if failure is not None else 0


def _print_result(console: Console, more: ResultExtras, next_command: str, job: Job) -> str | None:
    """Prints the result, the path of the loss plot and a suggested command. Returns the path of the plot."""
    summary = console.summary
    if summary is None or console.directory is None:
        return None
    directory = Path(console.directory)
    image = loss_plot(directory)
    plot = formatting.format_path(image) if image is not None else None
    if summary.steps or summary.status == "done":
        console.log(result_line(summary, *more.parts))
    why = why_waited(job, summary, usable_cores(), has_lost=console.has_lost) if more.why is None else more.why
    if why and summary.status == "done":
        console.log(f"  why     {why}")
    if summary.energy_j is not None:
        console.log(f"  energy  {energy_line(summary)}")
    if plot is not None:
        console.log(f"  plot    {plot}")
    elif summary.steps and summary.loss is None:
        console.log("  tip     run.log(loss=loss) in the training loop gives a loss curve")
    if job.watch_gradients and (drawn := gradient_plot(directory)):
        console.log(f"  plot    {formatting.format_path(drawn)}")
    if (trace := directory / TRACE).exists():
        console.log(f"  trace   {formatting.format_path(trace)}: open it at https://ui.perfetto.dev")
    elif job.profile and summary.status == "done":
        console.log("  trace   none: --profile leaves out the first 3 steps, and the run had no more")
    if summary.status == "failed":
        console.log(f"  logs    {formatting.format_path(directory / 'logs')}")
    if summary.status == "done":
        console.log(f"  next    {next_command or f'paceline runs show {named(directory)}'}")
    elif summary.status == "failed" and (command := resume_command(directory, job.engine)):
        console.log(f"  next    {command}")
    return plot


def _stopped(failure: PacelineError, console: Console, job: Job) -> Interrupted:
    """Returns the last message after a Ctrl-C or signal, with the command that continues the run."""
    by = failure.what.removeprefix("stopped").removesuffix(" by Ctrl-C")
    if console.directory is None:
        return Interrupted(f"Stopped{by}.")
    if command := resume_command(Path(console.directory), job.engine):
        return Interrupted(f"Stopped{by}. Continue with: {command}")
    has_trained = console.summary is not None and console.summary.steps > 0
    why = failure.why if has_trained else "no step was finished"
    return Interrupted(f"Stopped{by}. No checkpoint was saved{f': {why}' if why else ''}.")
