"""``paceline lr-find``: trains a few steps with a learning rate that rises, and suggests one."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import fmean

from paceline.cli.commands.run import Engine, console_for, require_local
from paceline.cli.parsing.options import Flags, resolve, show_flags
from paceline.cli.parsing.script import explained, resolve_script
from paceline.cli.terminal import formatting
from paceline.cli.terminal.output import print_json
from paceline.config import Job
from paceline.core.advice.lr_range_test import HIGHEST, LOWEST, VARIABLE, rate_at
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import trial, what_a_trial_changes
from paceline.errors import Diverged, PacelineError, UsageError
from paceline.events import Epoch, Metric, Record
from paceline.report.plots import rates_plot
from paceline.run.local_launch import run_here

STEPS = 150
_NEAR = 0.04  # radius of the moving average that smooths the losses, as a fraction of all steps
_RISEN = 4.0  # the learning-rate sweep ends when the loss exceeds its minimum by this factor
_FALLEN = 0.97  # a learning rate is suggested only if the loss falls below this fraction of the first loss


class _TrialOver(Exception):
    """Raised to end the learning-rate sweep, after its last step or when the loss has risen sharply."""


def find_rate(arguments: Sequence[str], flags: Flags, engine: Engine = run_here) -> int:
    show, settings = show_flags(flags, os.environ), resolve(flags, os.environ)
    program = resolve_script(arguments, settings)
    job = settings.job(program.name)
    require_local(job, "paceline lr-find")
    steps = job.steps or STEPS
    job = replace(job, steps=steps, epochs=None)
    console = console_for(job, show)
    console.log(f"training {program.name} for up to {steps} steps, with learning rates from {LOWEST:g} to {HIGHEST:g}")
    console.log(f"note  {what_a_trial_changes()}")
    losses = _losses(job, program, engine, console)
    console.clear()
    rates = [rate_at(step, steps) for step in range(len(losses))]
    if len(losses) < steps and not _has_risen(losses):
        why = "the script has ended, or has logged no loss since"
        raise UsageError(
            f"only {len(losses)} of {steps} steps have a loss", why=why, fix="run.log(loss=loss) in each step"
        )
    rate = suggested(rates, losses)
    path = rates_plot(rates, averaged(losses), rate, job.run_dir / f"lr-find-{program.name}.png")
    plot = formatting.format_path(path) if path is not None else None
    if rate is None:
        console.log("no recommendation", "why   the loss has not fallen at any learning rate")
    else:
        console.log(f"take  lr={rate:g}", "why   a tenth of the learning rate at which the loss was lowest")
    console.log(f"plot  {plot}")
    if show.json:
        print_json({"lr": rate, "plot": plot})
    return 0


def averaged(losses: Sequence[float]) -> list[float]:
    """Returns the losses smoothed by a centred moving average."""
    near = max(1, round(_NEAR * len(losses)))
    return [fmean(losses[max(0, place - near) : place + near + 1]) for place in range(len(losses))]


def suggested(rates: Sequence[float], losses: Sequence[float]) -> float | None:
    """Returns a tenth of the learning rate with the lowest smoothed loss, rounded to one significant digit. Returns
    None if the loss did not fall."""
    smooth = averaged(losses)
    lowest = min(range(len(smooth)), key=smooth.__getitem__)
    return float(f"{rates[lowest] / 10:.0e}") if smooth[lowest] < _FALLEN * smooth[0] else None


def _losses(job: Job, program: Script, engine: Engine, show: Callable[[Record], None]) -> list[float]:
    """Runs the learning-rate sweep, without changing the user's files. Returns the loss of each step; stops early if
    the loss rises sharply."""
    losses: list[float] = []

    def watch(record: Record) -> None:
        if isinstance(record, Metric | Epoch):
            show(record)
        if isinstance(record, Metric) and record.loss is not None:
            losses.append(record.loss)
            if len(losses) == job.steps or _has_risen(losses):
                raise _TrialOver

    os.environ[VARIABLE] = str(job.steps)
    try:
        with trial() as directory:
            engine(replace(job, run_dir=directory), program, watch=watch, argv=sys.argv)
    except (_TrialOver, Diverged):
        pass
    except PacelineError as error:
        raise explained(error, program) from None
    finally:
        del os.environ[VARIABLE]
    return losses


def _has_risen(losses: Sequence[float]) -> bool:
    smooth = averaged(losses) if losses else [0.0]
    return smooth[-1] > _RISEN * min(smooth) > 0
