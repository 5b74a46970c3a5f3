"""``paceline plan``: benchmarks a script in several configurations, and prints the command for the best one."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import NamedTuple

from paceline.cli.commands.run import Engine, require_local
from paceline.cli.parsing.command_line import corrected
from paceline.cli.parsing.options import SWITCHES, Flags, RunOptions, flag, resolve, show_flags
from paceline.cli.parsing.script import explained, resolve_script
from paceline.cli.planning.benchmark import START_S, TRIAL_S, measured
from paceline.cli.planning.plan_candidates import (
    ALL,
    CandidateConfig,
    choose,
    choose_audited,
    first_ways,
    is_wrong,
    split_way,
    with_same_result,
    with_several,
)
from paceline.cli.terminal import formatting
from paceline.cli.terminal.formatting import plural
from paceline.cli.terminal.host_info import machine
from paceline.cli.terminal.output import print_json, screen
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import what_a_trial_changes
from paceline.errors import UsageError
from paceline.run.local_launch import run_here
from paceline.system.machine_limits import available_bytes, usable_cores
from paceline.system.machine_load import count_gpus

UNKNOWN = "unknown, other programs use the cores"


class PlanResult(NamedTuple):
    """The benchmarked configurations, the best one, and the reason for the choice. ``best`` is None if other programs
    used the cores, which makes the measured speeds meaningless."""

    found: list[CandidateConfig]
    best: CandidateConfig | None
    why: str


def run_plan(arguments: Sequence[str], flags: Flags, engine: Engine = run_here) -> int:
    show, settings = show_flags(flags, os.environ), resolve(flags, os.environ)
    program = resolve_script(arguments, settings)
    job = settings.job(program.name)
    require_local(job, "paceline plan")
    say = partial(screen(is_stderr=show.json).print, soft_wrap=True)

    other = None
    if "peer" in flags and job.batches_per_step:
        why = "it predicts an all-reduce; with --batches-per-step, each gradient is sent to the first machine"
        raise UsageError("--peer does not work with --batches-per-step or --audit", why=why, options={"peer": None})
    if "peer" in flags:  # measure the network first, to fail early if the other machine is not listening
        from paceline.cli.planning.plan_peer import PeerMachine, fastest  # imported here: it loads the network code

        other = PeerMachine.measured(flags["peer"], os.environ, insecure=job.insecure)
    found, best, why = plan(job, program, engine, say)
    command = command_of(best, arguments, flags, settings) if best is not None else None
    say(f"take  {command}" if command else "no recommendation")
    say(f"why   {why}")
    if best is not None and best.job.workers > 1 and not job.batches_per_step:
        say(f"note  {_note(best, found)}")
        say(f"      with --batches-per-step {best.job.workers}, any number of workers gives the same result")
    answer: dict[str, object] = {
        "ways": [as_json(way) for way in found],
        "command": command,
        "why": why,
        "others_cores": found[-1].others,
    }
    if other is not None:
        known = found if best is not None else []
        say("\n".join(other.lines(known)))
        workers = None if (here := fastest(known)) is None else here.job.workers
        speedups = other.speedups(known)
        answer["peer"] = {"host": other.host, **asdict(other.speeds), "workers": workers, "speedups": speedups}
    if show.json:
        print_json(answer)
    return 0


def plan(
    job: Job, program: Script, engine: Engine, say: Callable[[str], None], options: Collection[str] = ALL
) -> PlanResult:
    """Benchmarks training configurations that differ in the given ``options``, and chooses the best. Calls ``say`` with
    a line of text for each. Raises PacelineError if the script fails in one process, or cannot be measured."""
    cores, free_bytes, found = usable_cores(), available_bytes(), list[CandidateConfig]()
    to_try = first_ways(job, cores, options)
    varied = {"workers", "servers"} if job.batches_per_step else {"workers", "pace", "servers"}
    later = len(varied.intersection(options)) if "workers" in options else 0
    took_s = (len(to_try) + later) * (START_S + TRIAL_S)
    say(f"measuring {program.name} on this machine ({machine()}), about {took_s:.0f} s; saves no run")
    say(f"note  {what_a_trial_changes()}")
    say("      memory is the peak of all processes; CPU time and energy are for 1,000 samples")
    if job.batches_per_step:
        same = f"{plural(job.batches_per_step, 'batch', 'es')} in a step and {plural(job.threads or 1, 'thread')}"
        say(f"      every way has {same} in a process, so all give the same result")
    while to_try:
        way = measured(to_try.pop(0), program, engine)
        if way.others:  # other programs were using the CPU: repeat the benchmark, in case they have finished
            way = measured(way, program, engine)
        # An impossible speedup: the baseline probably ran with a cold file cache, so measure it again
        elif found and is_wrong(way, found[0], cores):
            found[0] = measured(found[0], program, engine)
            say(_line(found[0], found[0], cores))
        found.append(way)
        say(_line(way, found[0], cores))
        if found[0].others or is_wrong(way, found[0], cores):
            used = f"other programs used {way.others:.1f} of {plural(cores, 'core')}" if way.others else UNKNOWN
            found[-1] = replace(way, samples_per_s=None)
            return PlanResult(found, None, f"{used}: stop them and measure again")
        has_other_gpus = way.is_too_large and count_gpus() > 1 and "layout" in options and not job.batches_per_step
        if (way.job.processes == 1 or len(found) == 1) and way.failure is not None and not has_other_gpus:
            raise explained(way.failure, program)
        if not to_try and way.job.processes == 1 and "workers" in options:
            if job.batches_per_step:
                most = count_gpus() or cores // (job.threads or 1)
                to_try = with_same_result(way, job.audit, most, free_bytes, options)
            else:
                to_try = with_several(way, job.threads, count_gpus() or cores, free_bytes, options)
    return PlanResult(found, *(choose_audited if job.audit else choose)(found))


def _note(best: CandidateConfig, found: Sequence[CandidateConfig]) -> str:
    """Returns a note for the user on how several workers change the effective batch size, and what to do about it."""
    count, split = best.job.workers, split_way(found)
    if best.job.split_batches:
        return f"each batch of the script is divided among {count} workers, so batch_size and schedules can stay"
    text = f"a step trains on {count} batches; if the model learns worse, divide batch_size by {count}"
    if split is None or not split.speed:
        return text
    return f"{text}, or add --split-batches: {formatting.rate(split.speed)} samples/s, with the result of one process"


def _line(way: CandidateConfig, first: CandidateConfig, cores: int) -> str:
    name = f"  {way.name:24}"
    if way.failure is not None:
        return f"{name}{'out of memory' if way.is_too_large else f'failed: {way.failure.what}'}"
    if is_wrong(way, first, cores):
        return f"{name}{UNKNOWN}"
    memory = formatting.size(way.memory_bytes) if way.memory_bytes else "-"
    gain = f"{way.speed / first.speed:.1f}x" if way is not first and first.speed else ""
    cpu = f"{formatting.loss(way.cpu_s)} CPU s" if way.cpu_s is not None else ""
    energy = formatting.energy(way.energy_j) if way.energy_j is not None else ""
    return f"{name}{formatting.rate(way.speed):>9} samples/s{gain:>6}{memory:>8}{cpu:>13}{energy:>8}".rstrip()


def as_json(way: CandidateConfig) -> dict[str, object]:
    error = way.failure.what if way.failure is not None else None
    cost = {"cpu_s_per_1000": way.cpu_s, "energy_j_per_1000": way.energy_j, "error": error}
    return {"way": way.name, "samples_per_s": way.samples_per_s, "memory_bytes": way.memory_bytes, **cost}


def command_of(best: CandidateConfig, arguments: Sequence[str], flags: Flags, settings: RunOptions) -> str:
    """Returns the ``paceline run`` command for the configuration ``best``, with the options that the user has given.

    Never suggests plain ``python train.py``, even for one process. It would be slower than the benchmark, because
    paceline's workers configure malloc to reuse freed memory.
    """
    kept = {name: value for name, value in flags.items() if name not in (*SWITCHES, *ALL, "peer")}
    words = [word for name, value in kept.items() for word in ([flag(name)] if value is True else [flag(name), value])]
    return corrected(["run", *words, "--", *arguments], options_of(best, settings))


def options_of(best: CandidateConfig, settings: RunOptions) -> dict[str, object]:
    """Returns the options of ``paceline run`` for the configuration ``best``. An option that can be left out is
    None."""
    job, cores = best.job, usable_cores()
    threads = None if job.threads == replace(job, threads=None).threads_at_home(cores, job.workers) else job.threads
    options: dict[str, object] = {"workers": job.workers, "threads": threads}
    for name, usual in (("servers", "0"), ("pace", "sync"), ("layout", "none")):
        # True if an environment variable or config file sets the option; the command then needs a flag to override it
        is_set = settings.sources[name] not in ("default", flag(name))
        options[name] = value if (value := str(getattr(job, name))) != usual or is_set else None
    if job.batches_per_step:  # always pass this option: with --audit, its default depends on the number of workers
        options["batches_per_step"] = job.batches_per_step
    return options | {"split_batches": job.split_batches or None}
