"""Chooses the default number of workers: one for a plain script, else one for each GPU if the script uses them."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace

from paceline.cli.parsing.options import RunOptions
from paceline.cli.parsing.script_inspection import has_own_training_loop, literals_and_names_by_file
from paceline.config.ddp_scripts import LIBRARY_KINDS
from paceline.core.process.entrypoint import Script
from paceline.errors import UsageError
from paceline.system.apple_gpu import has_apple_gpu
from paceline.system.host_load import count_gpus


def fit_workers_to_gpus(settings: RunOptions, program: Script) -> RunOptions:
    """Returns the options with a worker for each GPU, or with one for a plain script. Changes nothing if the user has
    set the number, if the run uses other machines, or if another option rules that number out. Raises UsageError."""
    job = settings.to_job(program.name)
    if settings.is_set_by_user("workers") or job.engine != "local":
        return settings
    if is_single_process(program, job.script_kind):
        return with_one_worker(settings)
    if num_gpus := count_gpus_for_script(program, job.script_kind):
        fitted = replace(settings, values={**settings.values, "workers": max(num_gpus // job.stages, 1)})
        with suppress(UsageError):
            fitted.to_job(program.name)
            return fitted
    return settings


def is_single_process(program: Script, script_kind: str | None) -> bool:
    """True for a plain script with its own loop. Without one, a package may train it on several ranks; if that is not
    so, the run corrects its number of workers at the first step."""
    return script_kind == "plain" and has_own_training_loop(program)


def with_one_worker(settings: RunOptions) -> RunOptions:
    return replace(settings, values={**settings.values, "workers": 1})


def count_gpus_for_script(program: Script, script_kind: str | None) -> int:
    """Returns the number of this machine's GPUs, or 0 if the script seems to compute on the CPU.

    A script uses the GPUs if its library chooses them, or if its files or arguments name their device type or
    ``torch.accelerator``. A wrong guess only costs speed, since workers can share a GPU.
    """
    device_type, num_gpus = ("mps", 1) if has_apple_gpu() else ("cuda", count_gpus())
    if not num_gpus or script_kind in LIBRARY_KINDS:
        return num_gpus
    sources = (file.read_text(encoding="utf-8", errors="replace") for file in literals_and_names_by_file(program))
    pattern = re.compile(rf"\b({device_type}|torch\.accelerator)\b")
    return num_gpus if any(map(pattern.search, (*program.args, *sources))) else 0
