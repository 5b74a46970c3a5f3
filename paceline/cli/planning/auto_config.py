"""``--workers auto`` and ``--pace auto``: benchmarks a script before its first run, and caches the chosen options.

The choice is saved in ``runs/plans/`` per combination of script, arguments and machine, and is reused until the user
deletes the file. ``--adapt`` may still change the number of workers during a run. Such a change is not saved, because
it may be due to other programs' load.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from pathlib import Path

import msgspec

from paceline.cli.commands.default_workers import count_gpus_for_script, fit_workers_to_gpus, is_single_process
from paceline.cli.commands.run import TrainingEngine, require_local_engine
from paceline.cli.parsing.launcher_flags import count_processes_like_torchrun
from paceline.cli.parsing.options import Flags, options_set_to_auto, resolve_output_flags
from paceline.cli.parsing.script import resolve_new_run
from paceline.cli.planning.plan import find_best_config, run_options_for_candidate
from paceline.cli.terminal import formatting
from paceline.cli.terminal.host_info import describe_cores_and_gpus
from paceline.cli.terminal.output import create_screen
from paceline.core.process.script_source import find_script_file
from paceline.errors import ConfigError, HostError, UsageError
from paceline.system.host_load import count_gpus


class CachedAutoConfig(msgspec.Struct):
    """The cached options that ``--workers auto`` or ``--pace auto`` chose. ``cache_key`` covers the script, its
    arguments, the machine and the options that the user has set."""

    cache_key: list[str] = msgspec.field(name="asked")
    options: dict[str, str]
    reason: str = msgspec.field(name="why")
    measured_time: str = msgspec.field(name="measured")


def resolve_auto_options(arguments: Sequence[str], flags: Flags, engine: TrainingEngine) -> Flags:
    """Returns the flags with ``auto`` replaced by a number of workers or a synchronization mode. Benchmarks the script
    unless a choice is cached, and prints the choice and its reason. Raises PacelineError."""
    auto_options = options_set_to_auto(flags, os.environ)
    show = resolve_output_flags(flags, os.environ)
    defaults = {"workers": "2", "pace": "sync"}
    given_flags = flags
    flags = {**flags, **{name: defaults[name] for name in auto_options}}
    settings, program = resolve_new_run(arguments, flags, accepts_auto=True)
    settings = fit_workers_to_gpus(settings, program)
    job = settings.to_job(program.name)
    if job.engine != "local" and auto_options == ["pace"]:  # ``commands/auto_pace.py`` chooses
        return given_flags
    # A torchrun script does not support async, so sync is the only choice.
    if job.is_ddp_script and auto_options == ["pace"]:
        return flags
    require_local_engine(job, f"--{auto_options[0]} auto")
    if job.is_ddp_script:  # do not benchmark: another number of workers would change the script's global batch size
        num_workers = count_gpus_for_script(program, job.script_kind) or count_processes_like_torchrun("auto")
        return {**flags, "workers": "1" if is_single_process(program, job.script_kind) else str(num_workers)}
    if job.audit and "workers" in auto_options and settings.sources["batches_per_step"] == "default":
        why = "a step would have a batch of each worker, so a measurement of speed would decide the result"
        raise UsageError(
            "--workers auto with --audit needs --batches-per-step", why=why, options={"batches_per_step": 8}
        )
    screen = create_screen(is_stderr=show.json)

    def log(line: str) -> None:
        if not show.quiet:
            screen.print(line, soft_wrap=True)

    # With --workers auto, the run may change its number of workers, up to the number that the benchmark chose.
    should_adapt = (
        "workers" in auto_options and settings.sources["adapt"] == "default" and job.worker_limit > job.workers
    )
    should_adapt = should_adapt and not count_gpus()
    if auto_options == ["pace"] and (
        job.workers == 1 or job.batches_per_step or job.scales_lr
    ):  # sync is the only choice
        return flags
    key_options = [f"{name} {'auto' if name in auto_options else getattr(job, name)}" for name in defaults]
    if job.batches_per_step:  # this option belongs in the cache key: it limits what the benchmark may choose
        key_options += [f"{name} {getattr(job, name)}" for name in ("batches_per_step", "threads", "audit")]
    cache_key = [
        str(find_script_file(program)),
        *program.args,
        socket.gethostname(),
        describe_cores_and_gpus(),
        *key_options,
    ]
    path = job.run_dir / "plans" / f"{program.name}-{sha256(msgspec.json.encode(cache_key)).hexdigest()[:8]}.json"
    choice = _read_cached_choice(path, cache_key)
    if choice is None and not show.dry_run:
        try:
            tunable = [name for name in auto_options if name != "pace" or not job.scales_lr]
            _, best, why = find_best_config(job, program, engine, log, tunable)
        # Only the benchmark failed; training with the defaults may still work
        except (ConfigError, HostError) as error:
            best = None
            why = error.what
        if best is not None:
            best_options = {
                name: str(value)
                for name, value in run_options_for_candidate(best, settings).items()
                if value is not None
            }
            options = {
                name: best_options.get(name, defaults.get(name, ""))
                for name in (*auto_options, *best_options.keys() & {"threads"})
            }
            choice = CachedAutoConfig(
                cache_key, options, why, datetime.now().astimezone().isoformat(timespec="seconds")
            )
            with suppress(OSError):  # if the directory is not writable, the training run reports that later
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(msgspec.json.encode(choice))
    else:
        why = "--dry-run measures nothing"
    if choice is None:
        log(f"auto  {_format_options({name: defaults[name] for name in auto_options})}, not measured: {why}")
        return {**flags, "adapt": "workers"} if should_adapt else flags
    log(
        f"auto  {_format_options(choice.options)}: {choice.reason} (kept in "
        f"{formatting.format_path_relative_to_cwd(path)}; delete it "
        f"to measure again)"
    )
    adapt_option = {"adapt": f"workers:{choice.options['workers']}"} if should_adapt else {}
    return {**flags, **choice.options, **adapt_option}


def _format_options(options: Flags) -> str:
    return " ".join(f"--{name} {value}" for name, value in options.items())


def _read_cached_choice(path: Path, cache_key: list[str]) -> CachedAutoConfig | None:
    try:
        choice = msgspec.json.decode(path.read_bytes(), type=CachedAutoConfig)
    except (OSError, msgspec.DecodeError):
        return None
    return choice if choice.cache_key == cache_key else None
