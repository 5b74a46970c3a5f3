"""Prints each option of a run and where it was set, for ``--dry-run`` and ``paceline config show``."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console as Screen

from paceline.cli.parsing.options import (
    OPTIONS,
    Flags,
    RunOptions,
    ShowFlags,
    default_text,
    notes_of_variables,
    resolve,
)
from paceline.cli.terminal.formatting import plural
from paceline.cli.terminal.output import print_json, print_table, screen
from paceline.config import FIELD_ALIASES, OLD_OPTION, Job, option_name
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import what_a_trial_changes
from paceline.starters.ssh.ssh_hosts import host_of_each, names_of_this_machine, threads_each
from paceline.system.machine_limits import usable_cores

ALWAYS = ("workers", "pace", "threads")  # options that are shown even if they have their default value


def dry_run(job: Job, program: Script, settings: RunOptions, show: ShowFlags) -> int:
    """Prints a run's options, processes and directory without training. With --layout, also prints a memory estimate.
    Returns the exit code."""
    ours = _screen_with_notes(show)
    answer: dict[str, Any] = {"status": "dry-run", "script": str(program.path), "args": program.args}
    answer |= {"job": _with_old_names(_values(job)), "sources": _with_old_names(settings.sources)}
    if not show.json:
        _print_settings(job, settings, ours, everything=show.all)
        threads = effective(job, "threads")
        processes = plural(job.workers, "worker") + f" of {job.stages} processes" * (job.stages > 1)
        if threads.isdecimal():
            processes += f" with {plural(int(threads), 'thread')}" + " each" * (job.processes > 1)
        processes += f" and {plural(job.servers, 'server')}" if job.servers else ""
        command = shlex.join(["python", str(program.path), *program.args])
        starts = "would have Ray start" if job.engine == "ray" else "would start"
        processes += " over SSH" * (job.engine == "ssh")
        ours.print(f"\n{starts} {processes}: {command}", soft_wrap=True)
        if not threads.isdecimal():
            ours.print(f"threads of each worker: {threads}", soft_wrap=True)
        if job.batches_per_step:
            batches = plural(job.batches_per_step, "batch", "es")
            ours.print(f"a step would have {batches}, each with a gradient in shared memory", soft_wrap=True)
        ours.print(f"would write {job.run_dir}/<time>-{job.name}-{job.pace}\nnothing was started", soft_wrap=True)
    exit_code = 0
    if job.stages > 1:
        from paceline.cli.commands import dry_run_memory as memory  # not at the top: imports numpy, which is slow

        if not show.json:
            what = f"running {program.path} up to its first backward pass, without computing its model"
            ours.print(f"\nmemory: {what} (at most {memory.LIMIT_S:.0f} s)", soft_wrap=True)
        ours.print(what_a_trial_changes(), soft_wrap=True)
        planned = memory.plan(job, program)
        exit_code = planned.exit_code
        answer["memory"] = memory.as_json(planned, job.workers)
        if not show.json:
            memory.print_needs(planned, job, ours)
    if show.json:
        print_json(answer)
    return exit_code


def show_settings(arguments: Sequence[str], flags: Flags) -> int:
    settings, show = resolve(flags, os.environ), ShowFlags(json="json" in flags, all="all" in flags)
    job, ours = settings.job("-"), _screen_with_notes(show)
    if show.json:
        values = _values(job)
        sources = settings.sources.items()
        print_json(_with_old_names({key: {"value": values[key], "source": source} for key, source in sources}))
    else:
        _print_settings(job, settings, ours, everything=show.all)
    return 0


def _screen_with_notes(show: ShowFlags) -> Screen:
    """Prints a warning for each unknown PACELINE_ variable. Returns the ``rich`` console for further messages."""
    ours = screen(is_stderr=show.json)
    for note in notes_of_variables(os.environ):
        ours.print(note, soft_wrap=True)
    return ours


def _values(job: Job) -> dict[str, Any]:
    texts = {"pace": str(job.pace), "run_dir": str(job.run_dir)}
    return {field: job.setting(field) for field in ("name", *OPTIONS)} | texts


def _with_old_names(values: Mapping[str, Any]) -> dict[str, Any]:
    """Lists each renamed option under both names, for programs that read ``--json``."""
    return dict(values) | {alias: values[field] for alias, field in FIELD_ALIASES.items()}


def effective(job: Job, option: str) -> str:
    """Returns an option's value as text. Computes default values that depend on the machine, such as ``threads``."""
    match option:
        case "threads" if job.engine == "ssh" and not job.threads:
            return _threads_by_host(host_of_each(job.hosts or ""))
        case "threads" if job.engine != "ray":
            return str(job.threads_at_home(usable_cores(), job.workers))
        case "threads":
            return str(job.threads or 1)
        case "max_workers":
            return str(job.places)
        case "max_servers":
            return str(job.server_places)
        case "min_workers":
            return str(job.min_workers or job.workers)
        case "server_hosts":
            return job.server_hosts_text
    value = job.setting(option)
    if value is None or (option == "port" and not value):
        return default_text(option)
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:g}" if isinstance(value, float) else str(value)


def _threads_by_host(hosts: Sequence[str]) -> str:
    """Describes how many threads each worker gets: ``2 on localhost, 1/4 of its cores on desktop``.

    For remote hosts it gives a fraction, because it does not connect to them to count their cores.
    """
    here, texts = names_of_this_machine(), []
    for host in dict.fromkeys(hosts):
        count = hosts.count(host)
        share = "as many as it has cores" if count == 1 else f"1/{count} of its cores"
        texts.append(f"{threads_each(None, usable_cores(), count) if host in here else share} on {host}")
    return ", ".join(texts)


def _print_settings(job: Job, settings: RunOptions, screen: Screen, *, everything: bool) -> None:
    sources = dict(settings.sources)
    if (old := sources.pop(OLD_OPTION)) != "default" and sources["server_hosts"] == "default":
        sources["server_hosts"] = old
    shown = [name for name, source in sources.items() if everything or source != "default" or name in ALWAYS]
    print_table(
        screen,
        ("option", "value", "from"),
        [(option_name(name), effective(job, name), sources[name]) for name in shown],
    )
    if left := len(sources) - len(shown):
        screen.print(f"{left} more options have their default value; --all shows them", soft_wrap=True)
