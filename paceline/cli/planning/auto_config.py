"""``--workers auto`` and ``--pace auto``: benchmarks a script before its first run, and caches the chosen options.

The choice is saved in ``runs/plans/`` for each script, arguments and machine, until the user deletes the file.
``--adapt`` may still change the number of workers during a run. Such a change is not saved, because it may be due to
other programs' load.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from pathlib import Path

import msgspec

from paceline.cli.commands.run import Engine, require_local
from paceline.cli.parsing.options import Flags, automatic, resolve, show_flags
from paceline.cli.parsing.script import resolve_script
from paceline.cli.planning.plan import options_of, plan
from paceline.cli.terminal import formatting
from paceline.cli.terminal.host_info import machine
from paceline.cli.terminal.output import screen
from paceline.core.process.script_source import file_of
from paceline.errors import ConfigError, HostError, UsageError
from paceline.system.machine_load import count_gpus


class SavedChoice(msgspec.Struct):
    """The cached options that ``--workers auto`` or ``--pace auto`` chose. ``asked`` is the cache key: the script, its
    arguments, the machine and the options that the user has set."""

    asked: list[str]
    options: dict[str, str]
    why: str
    measured: str


def resolve_auto(arguments: Sequence[str], flags: Flags, engine: Engine) -> Flags:
    """Returns the flags with ``auto`` replaced by a number of workers or a synchronization mode. Benchmarks the script
    unless a choice is cached, and prints the choice and its reason. Raises PacelineError."""
    wanted, show = automatic(flags, os.environ), show_flags(flags, os.environ)
    usual = {"workers": "2", "pace": "sync"}
    flags = {**flags, **{name: usual[name] for name in wanted}}
    settings = resolve(flags, os.environ)
    program = resolve_script(arguments, settings)
    job = settings.job(program.name)
    require_local(job, f"--{wanted[0]} auto")
    if job.audit and "workers" in wanted and settings.sources["batches_per_step"] == "default":
        why = "a step would have a batch of each worker, so a measurement of speed would decide the result"
        raise UsageError(
            "--workers auto with --audit needs --batches-per-step", why=why, options={"batches_per_step": 8}
        )
    ours = screen(is_stderr=show.json)

    def say(line: str) -> None:
        if not show.quiet:
            ours.print(line, soft_wrap=True)

    # With --workers auto, the run may change its number of workers, up to the number that the benchmark chose.
    adapts = "workers" in wanted and settings.sources["adapt"] == "default" and job.places > job.workers
    adapts = adapts and not count_gpus()
    if wanted == ["pace"] and (job.workers == 1 or job.batches_per_step):  # sync is the only choice
        return flags
    fixed = [f"{name} {'auto' if name in wanted else getattr(job, name)}" for name in usual]
    if job.batches_per_step:  # this option belongs in the cache key: it limits what the benchmark may choose
        fixed += [f"{name} {getattr(job, name)}" for name in ("batches_per_step", "threads", "audit")]
    asked = [str(file_of(program)), *program.args, os.uname().nodename, machine(), *fixed]
    path = job.run_dir / "plans" / f"{program.name}-{sha256(msgspec.json.encode(asked)).hexdigest()[:8]}.json"
    kept = _read(path, asked)
    if kept is None and not show.dry_run:
        try:
            _, best, why = plan(job, program, engine, say, wanted)
        # Only the benchmark failed; training with the defaults may still work
        except (ConfigError, HostError) as error:
            best, why = None, error.what
        if best is not None:
            taken = {name: str(value) for name, value in options_of(best, settings).items() if value is not None}
            options = {name: taken.get(name, usual.get(name, "")) for name in (*wanted, *taken.keys() & {"threads"})}
            kept = SavedChoice(asked, options, why, datetime.now().astimezone().isoformat(timespec="seconds"))
            with suppress(OSError):  # if the folder is not writable, the training run reports that later
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(msgspec.json.encode(kept))
    else:
        why = "--dry-run measures nothing"
    if kept is None:
        say(f"auto  {_told({name: usual[name] for name in wanted})}, not measured: {why}")
        return {**flags, "adapt": "workers"} if adapts else flags
    say(f"auto  {_told(kept.options)}: {kept.why} (kept in {formatting.format_path(path)}; delete it to measure again)")
    adapted = {"adapt": f"workers:{kept.options['workers']}"} if adapts else {}
    return {**flags, **kept.options, **adapted}


def _told(options: Flags) -> str:
    return " ".join(f"--{name} {value}" for name, value in options.items())


def _read(path: Path, asked: list[str]) -> SavedChoice | None:
    try:
        kept = msgspec.json.decode(path.read_bytes(), type=SavedChoice)
    except (OSError, msgspec.DecodeError):
        return None
    return kept if kept.asked == asked else None
