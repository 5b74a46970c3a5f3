"""``paceline attach`` and ``paceline stop``: show the progress of a run, or stop it. Both work from another terminal,
and from any machine that takes part in the run."""

from __future__ import annotations

import shlex
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from paceline.cli.commands.run import console_for
from paceline.cli.commands.run_monitor import ask_to_stop, follow
from paceline.cli.commands.runs import named, resume_command
from paceline.cli.parsing.options import Flags, ShowFlags, resolve, run_directory
from paceline.cli.terminal import formatting
from paceline.cli.terminal.console import result_line
from paceline.cli.terminal.output import report
from paceline.core.launcher.interrupts import Interrupts
from paceline.errors import HostError, PacelineError, UsageError
from paceline.events import Summary
from paceline.report.run_directories import RunFiles, find_run, is_running, list_runs, read_run
from paceline.system.signals import handle_signals

_LOOK_S = 0.05
_START_S = 30.0  # seconds to wait until this machine's agent process, which starts the workers, is running


def attach_run(arguments: Sequence[str], flags: Flags) -> int:
    """Runs ``paceline attach``: shows a run's progress until it ends. Returns its exit code, or 0 after Ctrl-C."""
    run = _chosen(arguments, flags)
    directory = run.directory
    if not is_running(directory) and not _join_again(run):
        raise _is_over(run)
    job = resolve({}, {}, str(directory / "config.toml")).job(run.name)
    console = console_for(job, ShowFlags())
    console.log(f"run {formatting.format_path(directory)}; Ctrl-C leaves it alone, `paceline stop` stops it")
    # A shell starts background jobs with SIGINT ignored.
    with handle_signals([signal.SIGINT], Interrupts().raise_if_new):
        try:
            summary = follow(directory, console)
        except KeyboardInterrupt:
            return 0
        finally:
            console.clear()
    console.log(*_last_lines(directory, summary))
    if summary.status == "failed":
        report(PacelineError(summary.reason, fix=f"paceline runs show {named(directory)}"), sys.stderr)
    return summary.exit_code


def stop_run(arguments: Sequence[str], flags: Flags) -> int:
    run = _chosen(arguments, flags)
    if not is_running(run.directory):
        raise _is_over(run)
    ask_to_stop(run.directory)
    print(f"stopping {run.name} after this step ...", flush=True)
    while is_running(run.directory):
        time.sleep(_LOOK_S)
    summary = read_run(run.directory).summary
    lines = ["stopped; no coordinator has answered"] if summary is None else _last_lines(run.directory, summary)
    print(*lines, sep="\n")
    return 0


def _chosen(arguments: Sequence[str], flags: Flags) -> RunFiles:
    """Returns the run that the user names, else the newest run that is still active, else the newest run."""
    directory = run_directory(flags)
    going = [] if arguments else [run for run in list_runs(directory) if is_running(run.directory)]
    return going[-1] if going else find_run(directory, next(iter(arguments), None))


def _is_over(run: RunFiles) -> UsageError:
    what = f"run {run.name!r} is not going on here"
    return UsageError(what, why=f"its status is {run.status}", fix=f"paceline runs show {named(run.directory)}")


def _last_lines(directory: Path, summary: Summary) -> list[str]:
    run, lines = read_run(directory), [result_line(summary)]
    engine = run.info.engine if run.info is not None else "local"
    if summary.status != "done" and engine == "ssh":
        lines.append(f"Continue on {run.coordinator} with: paceline resume {named(directory)}")
    elif summary.status != "done" and (command := resume_command(directory, engine)):
        lines.append(f"Continue with: {command}")
    return lines


def _join_again(run: RunFiles) -> bool:
    """Makes this machine rejoin an unfinished ``--hosts`` run, by restarting the agent process that starts its workers.
    Returns False if there is nothing to rejoin. Raises HostError if the agent does not start."""
    from paceline.starters.coordinator_address import start_process
    from paceline.starters.ssh.agent import MODULE
    from paceline.starters.ssh.agent_messages import saved_order

    directory = run.directory
    for folder in run.open_orders if run.summary is None else ():
        if (order := saved_order(folder)) is None or not Path(order.folder).is_dir():
            continue
        with (folder / "hand.log").open("wb") as log:
            agent = start_process(MODULE, order, cwd=order.folder, stdout=log, stderr=log, start_new_session=True)
        until_s = time.monotonic() + _START_S
        while agent.poll() is None and time.monotonic() < until_s:
            if is_running(directory):
                return True
            time.sleep(_LOOK_S)
        raise HostError(
            f"this machine cannot join run {directory.name!r} again",
            fix=f"tail {shlex.quote(str(folder / 'hand.log'))}",
        )
    return False
