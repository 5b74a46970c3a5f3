"""``paceline plan``: benchmarks a script in several configurations, and prints the command for the best one."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import NamedTuple

from paceline.cli.commands.run import TrainingEngine, require_local_engine
from paceline.cli.parsing.command_line import command_with_options, option_to_argv_words
from paceline.cli.parsing.options import (
    OUTPUT_SWITCHES,
    Flags,
    RunOptions,
    option_to_flag,
    resolve_output_flags,
)
from paceline.cli.parsing.script import add_error_hints, resolve_new_run
from paceline.cli.parsing.script_kind import refuse_ddp_script
from paceline.cli.planning.benchmark import STARTUP_ESTIMATE_S, TRIAL_DURATION_S, benchmark_candidate
from paceline.cli.planning.plan_candidates import (
    TUNABLE_OPTIONS,
    CandidateConfig,
    batches_per_step_candidates,
    choose_best,
    choose_best_for_audit,
    equal_batch_candidates,
    find_split_batches_candidate,
    initial_candidates,
    is_measurement_unreliable,
    multi_process_candidates,
)
from paceline.cli.terminal import formatting
from paceline.cli.terminal.formatting import count_with_plural_noun
from paceline.cli.terminal.host_info import describe_cores_and_gpus
from paceline.cli.terminal.output import create_screen, print_json
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import describe_sandbox
from paceline.errors import UsageError
from paceline.run.local_launch import launch_locally
from paceline.system import linux_features
from paceline.system.host_limits import available_memory_bytes, usable_cores
from paceline.system.host_load import count_gpus
from paceline.system.linux_features import LinuxFeature

UNKNOWN_SPEED_TEXT = "unknown, other programs use the cores"


class PlanResult(NamedTuple):
    """The benchmarked configurations, the best one, and the reason for the choice. ``best`` is None if other programs
    used the cores, which makes the measured speeds meaningless."""

    candidates: list[CandidateConfig]
    best: CandidateConfig | None
    reason: str


def run_plan(arguments: Sequence[str], flags: Flags, engine: TrainingEngine = launch_locally) -> int:
    linux_features.require(LinuxFeature.PLAN)
    show = resolve_output_flags(flags, os.environ)
    settings, program = resolve_new_run(arguments, flags, needs_wrap=True)
    job = settings.to_job(program.name)
    why = "it tries other ways to divide the data, and the script divides its data itself"
    refuse_ddp_script(job, program, "paceline plan", why, "paceline compare --pace sync --workers 1,2 --steps 100")
    require_local_engine(job, "paceline plan")
    log = partial(create_screen(is_stderr=show.json).print, soft_wrap=True)

    peer = None
    if "peer" in flags and job.batches_per_step:
        why = "it predicts an all-reduce; with --batches-per-step, each gradient is sent to the first machine"
        raise UsageError("--peer does not work with --batches-per-step or --audit", why=why, options={"peer": None})
    if "peer" in flags:  # measure the network first, to fail early if the other machine is not listening
        # Imported here: it loads the network code.
        from paceline.cli.planning.plan_peer import PeerHost, double_batch_candidate, fastest_sync_candidate

        peer = PeerHost.from_measurement(flags["peer"], os.environ, insecure=job.insecure)
    candidates, best, why = find_best_config(job, program, engine, log)
    command = recommended_command(best, arguments, flags, settings) if best is not None else None
    log(f"take  {command}" if command else "no recommendation")
    log(f"why   {why}")
    if best is not None and best.job.workers > 1 and not job.batches_per_step:
        log(f"note  {_batch_size_note(best, candidates)}")
        log(f"      with --batches-per-step {best.job.workers}, any number of workers gives the same result")
    json_result: dict[str, object] = {
        "ways": [candidate_to_json(candidate) for candidate in candidates],
        "command": command,
        "why": why,
        "others_cores": candidates[-1].cores_used_by_other_programs,
    }
    if peer is not None:
        reliable = candidates if best is not None else []
        if (doubled := double_batch_candidate(reliable)) is not None:
            doubled = benchmark_candidate(doubled, program, engine)
            log(_format_candidate_line(doubled, candidates[0], usable_cores()))
            peer = peer.with_baseline(doubled, reliable)
        log("\n".join(peer.speedup_prediction_lines(reliable)))
        workers = None if (fastest_local := fastest_sync_candidate(reliable)) is None else fastest_local.job.workers
        speedups = peer.predict_speedups(reliable)
        json_result["peer"] = {
            "host": peer.host,
            **asdict(peer.network_speeds),
            "workers": workers,
            "speedups": speedups,
            "same_global_batch": peer.baseline_samples_per_s is not None,
        }
    if show.json:
        print_json(json_result)
    return 0


def find_best_config(
    job: Job,
    program: Script,
    engine: TrainingEngine,
    log: Callable[[str], None],
    options: Collection[str] = TUNABLE_OPTIONS,
) -> PlanResult:
    """Benchmarks training configurations that differ in the given ``options``, and chooses the best. Calls ``log`` with
    a line of text for each configuration. Raises PacelineError if the script fails in one process, or cannot be
    measured."""
    cores = usable_cores()
    free_bytes = available_memory_bytes()
    candidates = list[CandidateConfig]()
    pending = initial_candidates(job, cores, options)
    varied = {"workers", "servers"} if job.batches_per_step else {"workers", "pace", "servers"}
    num_later_trials = len(varied.intersection(options)) + (not job.batches_per_step) if "workers" in options else 0
    estimated_s = (len(pending) + num_later_trials) * (STARTUP_ESTIMATE_S + TRIAL_DURATION_S)
    log(
        f"measuring {program.name} on this machine ({describe_cores_and_gpus()}), about {estimated_s:.0f} s; saves no "
        f"run"
    )
    log(f"note  {describe_sandbox()}")
    log("      the batch is that of all workers together; async updates the model after each worker's batch")
    log("      memory is the peak of all processes; CPU time and energy are for 1,000 samples")
    if job.batches_per_step:
        fixed_settings = (
            f"{count_with_plural_noun(job.batches_per_step, 'batch', 'es')} in a step and "
            f"{count_with_plural_noun(job.threads or 1, 'thread')}"
        )
        log(f"      every way has {fixed_settings} in a process, so all give the same result")
    while pending:
        candidate = benchmark_candidate(pending.pop(0), program, engine)
        # Other programs were using the CPU: repeat the benchmark, in case they have finished.
        if candidate.cores_used_by_other_programs:
            candidate = benchmark_candidate(candidate, program, engine)
        # An impossible speedup: the baseline probably ran with a cold file cache, so measure it again
        elif candidates and is_measurement_unreliable(candidate, candidates[0], cores):
            candidates[0] = benchmark_candidate(candidates[0], program, engine)
            log(_format_candidate_line(candidates[0], candidates[0], cores))
        candidates.append(candidate)
        log(_format_candidate_line(candidate, candidates[0], cores))
        if candidates[0].cores_used_by_other_programs or is_measurement_unreliable(candidate, candidates[0], cores):
            used = (
                f"other programs used {candidate.cores_used_by_other_programs:.1f} of "
                f"{count_with_plural_noun(cores, 'core')}"
                if candidate.cores_used_by_other_programs
                else UNKNOWN_SPEED_TEXT
            )
            candidates[-1] = replace(candidate, samples_per_s=None)
            return PlanResult(candidates, None, f"{used}: stop them and measure again")
        if candidate.batch_factor > 1:  # these trials are the last, and a script may fail with another batch_size
            continue
        has_other_gpus = (
            candidate.is_out_of_memory and count_gpus() > 1 and "layout" in options and not job.batches_per_step
        )
        if (
            (candidate.job.processes == 1 or len(candidates) == 1)
            and candidate.failure is not None
            and not has_other_gpus
        ):
            raise add_error_hints(candidate.failure, program)
        if not pending and "workers" in options:
            if candidate.job.processes > 1:
                pending = equal_batch_candidates(candidates)
            elif job.batches_per_step:
                max_workers = count_gpus() or cores // (job.threads or 1)
                pending = batches_per_step_candidates(candidate, job.audit, max_workers, free_bytes, options)
            else:
                pending = multi_process_candidates(candidate, job.threads, count_gpus() or cores, free_bytes, options)
    return PlanResult(candidates, *(choose_best_for_audit if job.audit else choose_best)(candidates))


def _batch_size_note(best: CandidateConfig, candidates: Sequence[CandidateConfig]) -> str:
    """Returns a note for the user on how several workers change the effective batch size, and what to do about it."""
    count = best.job.workers
    split = find_split_batches_candidate(candidates)
    if best.job.split_batches:
        return f"each batch of the script is divided among {count} workers, so batch_size and schedules can stay"
    text = f"a step trains on {count} batches; if the model learns worse, divide batch_size by {count}"
    if split is None or not split.speed:
        return text
    return (
        f"{text}, or add --split-batches: {formatting.format_rate(split.speed)} samples/s, with the result of one "
        f"process"
    )


def _format_candidate_line(candidate: CandidateConfig, baseline: CandidateConfig, cores: int) -> str:
    name = f"  {candidate.name:24}"
    if candidate.failure is not None:
        return f"{name}{'out of memory' if candidate.is_out_of_memory else f'failed: {candidate.failure.what}'}"
    if is_measurement_unreliable(candidate, baseline, cores):
        return f"{name}{UNKNOWN_SPEED_TEXT}"
    memory = formatting.format_bytes(candidate.memory_bytes) if candidate.memory_bytes else "-"
    batch = f"batch {candidate.global_batch}" if candidate.global_batch else ""
    cpu = f"{formatting.format_loss(candidate.cpu_s_per_1000)} CPU s" if candidate.cpu_s_per_1000 is not None else ""
    energy = formatting.format_energy(candidate.energy_j_per_1000) if candidate.energy_j_per_1000 is not None else ""
    speed = formatting.format_rate(candidate.speed)
    return f"{name}{speed:>9} samples/s{batch:>12}{memory:>8}{cpu:>13}{energy:>8}".rstrip()


def candidate_to_json(candidate: CandidateConfig) -> dict[str, object]:
    error = candidate.failure.what if candidate.failure is not None else None
    cost = {
        "cpu_s_per_1000": candidate.cpu_s_per_1000,
        "energy_j_per_1000": candidate.energy_j_per_1000,
        "error": error,
    }
    return {
        "way": candidate.name,
        "samples_per_s": candidate.samples_per_s,
        "global_batch": candidate.global_batch,
        "memory_bytes": candidate.memory_bytes,
        **cost,
    }


def recommended_command(best: CandidateConfig, arguments: Sequence[str], flags: Flags, settings: RunOptions) -> str:
    """Returns the ``paceline run`` command for the configuration ``best``, with the options that the user has given.

    Never suggests plain ``python train.py``, even for one process. It would be slower than the benchmark, because
    paceline's workers configure malloc to reuse freed memory.
    """
    user_flags = {
        name: value for name, value in flags.items() if name not in (*OUTPUT_SWITCHES, *TUNABLE_OPTIONS, "peer")
    }
    words = [word for name, value in user_flags.items() for word in option_to_argv_words(name, value)]
    return command_with_options(["run", *words, "--", *arguments], run_options_for_candidate(best, settings))


def run_options_for_candidate(best: CandidateConfig, settings: RunOptions) -> dict[str, object]:
    """Returns the options of ``paceline run`` for the configuration ``best``. An option that can be left out is
    None."""
    job = best.job
    cores = usable_cores()
    threads = None if job.threads == replace(job, threads=None).threads_at_home(cores, job.workers) else job.threads
    options: dict[str, object] = {"workers": job.workers, "threads": threads}
    for name, default in (("servers", "0"), ("pace", "sync"), ("layout", "none")):
        # True if an environment variable or config file sets the option; the command then needs a flag to override it
        is_set = settings.sources[name] not in ("default", option_to_flag(name))
        options[name] = value if (value := str(getattr(job, name))) != default or is_set else None
    if job.batches_per_step:  # always pass this option: with --audit, its default depends on the number of workers
        options["batches_per_step"] = job.batches_per_step
    return options | {"split_batches": job.split_batches or None}
