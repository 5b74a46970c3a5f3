"""``paceline compare`` trains a script in several configurations; ``paceline runs compare`` compares existing runs."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from itertools import product
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from paceline.cli.commands.run import Engine, console_for, require_local
from paceline.cli.parsing.options import (
    Flags,
    ShowFlags,
    converted,
    flag,
    resolve,
    run_directory,
    show_flags,
    whole_number,
)
from paceline.cli.parsing.script import explained, resolve_script
from paceline.cli.terminal import formatting
from paceline.cli.terminal.formatting import plural
from paceline.cli.terminal.output import print_json, print_table, report, screen
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.errors import ConfigError, Diverged, Interrupted, PacelineError, UsageError
from paceline.events import Output, Record, Wrapped
from paceline.paces import within
from paceline.report.run_directories import RunFiles, find_run, read_run
from paceline.run.local_launch import run_here
from paceline.system.machine_limits import usable_cores
from paceline.system.machine_load import Usage, used_by_others
from paceline.system.signals import handle_signals

PACES = "sync,async,local:16"
MAX_SEEDS = 100


def run_compare(arguments: Sequence[str], flags: Flags, engine: Engine = run_here) -> int:
    """Runs ``paceline compare``. Checks the options of all runs before the first begins."""
    show = show_flags(flags, os.environ)
    jobs, program = planned(arguments, flags)
    done, stopped, failure = _train(jobs, program, show, engine)
    if not done:
        raise failure or Diverged("training diverged in every run", fix="lower the learning rate in the script")
    with handle_signals([signal.SIGINT], signal.SIG_IGN):  # ignore Ctrl-C while the result is printed
        others = max(done.values())
        keys = {"others_cores": others, "error": failure.what if failure else None}
        show_comparison([read_run(directory) for directory in done], is_json=show.json, keys=keys, others=others)
        if failure is not None:
            report(failure, sys.stderr, sys.argv[1:])
        if stopped is not None and read_run(stopped).steps:
            names = shlex.join(map(formatting.format_path, (*done, stopped)))
            told = f"The last run is left out. To include it:\n  paceline runs compare {names}"
            screen(is_stderr=True).print(told, soft_wrap=True)
    return failure.exit_code if failure is not None else 0


def _train(
    jobs: Sequence[Job], program: Script, show: ShowFlags, engine: Engine
) -> tuple[dict[Path, float], Path | None, PacelineError | None]:
    """Trains the jobs in order, and stops at the first failure. A diverged run is skipped and does not count as one,
    nor does a pace that the script cannot use, unless no run has finished.

    Returns the directories of the finished runs, each with the cores that other programs used meanwhile; the directory
    of the failed run; and its error. The last two are None if no run failed.
    """
    done, refused = dict[Path, float](), dict[str, PacelineError]()
    for number, job in enumerate(jobs, 1):
        if str(job.pace) in refused:
            continue
        console = console_for(job, show)
        if number == 1:
            console.log("note: each run writes the script's files again, so those of the last run stay")
        console.log(f"{number} of {len(jobs)}: {job.pace}, {plural(job.workers, 'worker')}, seed {job.seed}")

        def watch(record: Record, show: Callable[[Record], None] = console) -> None:
            if not isinstance(record, Output | Wrapped):  # the script's output is in the run's logs
                show(record)

        failure: PacelineError | None = None
        before = Usage.now()
        try:
            engine(job, program, watch=watch, argv=sys.argv)
        except KeyboardInterrupt:
            failure = Interrupted("stopped by Ctrl-C")
        except PacelineError as error:
            failure = explained(error, program)
        console.clear()
        directory = Path(console.directory) if console.directory else None
        if isinstance(failure, Diverged):
            console.log(f"warning: this run is left out of the comparison: {failure.what}")
        elif isinstance(failure, ConfigError) and failure.what.endswith(f"does not work with --pace {job.pace}"):
            refused[str(job.pace)] = failure
            console.log(f"note: {job.pace} is left out of the comparison: {failure.what}")
        elif failure is not None:
            return done, directory, failure
        elif directory is not None:
            done[directory] = used_by_others(before, Usage.now())
            if number == 1 and console.progress.first_loss is None:
                console.log("note: without run.log(loss=loss) in the script, only speeds can be compared")
    return done, None, None if done else next(iter(refused.values()), None)


def compare_runs(arguments: Sequence[str], flags: Flags) -> int:
    """Runs ``paceline runs compare``."""
    directory = run_directory(flags)
    runs = {run.directory.resolve(): run for run in (find_run(directory, name) for name in arguments)}
    if len(runs) < 2:
        raise UsageError("a comparison needs at least two runs", fix="paceline runs list")
    show_comparison([*runs.values()], is_json="json" in flags)
    return 0


def planned(arguments: Sequence[str], flags: Flags) -> tuple[list[Job], Script]:
    """Returns the jobs to run and the script. There is one job per seed, synchronization mode and number of workers.

    The jobs are ordered by seed, so an interrupted comparison has about equally many runs of each configuration. Raises
    UsageError, ConfigError.
    """
    common = {name: value for name, value in flags.items() if name not in ("pace", "workers", "seeds")}
    settings = resolve(common, os.environ)
    program = resolve_script(arguments, settings)
    is_sync = bool(settings.values.get("batches_per_step") or settings.values.get("audit"))
    paces = listed("pace", flags.get("pace", "sync" if is_sync else PACES))
    counts = listed("workers", flags["workers"]) if "workers" in flags else [settings.values.get("workers", 2)]
    first, seeds = settings.values.get("seed", 0), whole_number(flags, "seeds", 1)
    within("seeds", seeds, 1, MAX_SEEDS)
    jobs = []
    for seed, workers, pace in product(range(first, first + seeds), counts, paces):
        name = program.name + f"-{workers}w" * (len(counts) > 1) + f"-seed{seed}" * (seeds > 1)
        own = {"name": name, "pace": pace, "workers": workers, "seed": seed}
        try:
            jobs.append(Job(**{**settings.values, **own}))
        except UsageError as error:
            _keep_list(error, "pace", pace, paces)
            _keep_list(error, "workers", workers, counts)
            raise
    require_local(jobs[0], "paceline compare")
    if len(jobs) < 2:
        more = {"workers": "2,4"} if is_sync else {"pace": PACES}
        raise UsageError("there is only one way to train, so nothing to compare", options=more)
    return jobs, program


def listed(option: str, text: str) -> list[Any]:
    """Parses a comma-separated list of values for an option, such as ``"1,2,4"``. Raises UsageError."""
    parts = [*dict.fromkeys(part.strip() for part in text.split(","))]
    values = []
    for part in parts:
        try:
            values.append(converted(option, part, flag(option)))
        except UsageError as error:
            _keep_list(error, option, part, parts)
            raise
    return values


def _keep_list(error: UsageError, option: str, wrong: object, values: Sequence[object]) -> None:
    """Changes the fix that ``error`` suggests for a list such as ``--workers 0,2,4``, so that the fix replaces only the
    ``wrong`` value and keeps the others."""
    if option in error.options:
        right = (str(error.options[option] if value == wrong else value) for value in values)
        error.options[option] = ",".join(dict.fromkeys(right))


def show_comparison(
    runs: Sequence[RunFiles], *, is_json: bool, keys: Mapping[str, object] | None = None, others: float = 0.0
) -> None:
    """Prints a table of the runs, plots their losses, and names the best configuration. ``keys``: extra entries for the
    output of ``--json``. ``others``: the cores that other programs used during a run; if any, no winner is named."""
    from paceline.report.comparison import advice, compare, notes  # imports numpy, which takes time
    from paceline.report.plots import comparison_plot

    found = compare(runs)
    picture = runs[0].directory.resolve().parent / f"{datetime.now():%Y%m%d-%H%M%S}-compare.png"
    table = found.table()
    plot, result, told = comparison_plot(found, picture), advice(found), notes(found)
    if others:
        used = f"other programs used {others:.1f} of {plural(usable_cores(), 'core')}"
        result = f"no recommendation: {used}, which distorts the times; stop them and measure again"
    shown = formatting.format_path(plot) if plot is not None else None
    if is_json:
        ways = {name: {"runs": [curve.run.name for curve in found.ways[name]], **row} for name, row in table.items()}
        common = {"common": found.common, "unit": found.unit, "common_loss": found.goal}
        print_json({"ways": ways, **common, "result": result, "notes": told, "plot": shown, **(keys or {})})
        return
    heads = {
        "samples/s": formatting.rate,
        "final loss": formatting.loss,
        f"loss at {found.common:,} {found.unit}": formatting.loss,
        f"s to loss {formatting.loss(found.goal)}": "{:,.1f}".format,
        "waiting": formatting.percent,
    }
    rows = [[name, *map(_cell, row.values(), heads.values())] for name, row in table.items()]
    ours = screen()
    print_table(ours, ("", *heads), rows, numbers=len(heads))
    for name, text in (("plot", shown), ("result", result), *(("note", note) for note in told)):
        if text:
            ours.print(f"{name:8}{text}", soft_wrap=True)


def _cell(values: Sequence[float | None], form: Callable[[float], str]) -> str:
    """Returns the mean over the runs, with the standard deviation if there are several: ``0.271 ±0.004``."""
    known = [value for value in values if value is not None]
    if len(known) < 2:
        return form(known[0]) if known else "-"
    mean = form(fmean(known))
    if form is formatting.percent:
        return f"{mean.removesuffix(' %')} ±{100 * stdev(known):.0f} %"
    decimals = len(mean.partition(".")[2])
    return f"{mean} ±{stdev(known):.1e}" if "e" in mean else f"{mean} ±{stdev(known):,.{decimals}f}"
