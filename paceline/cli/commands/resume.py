"""Finds the checkpoint to continue from, for ``paceline resume`` and PACELINE_RESUME."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec

from paceline import config_file
from paceline.cli.commands.dry_run import dry_run
from paceline.cli.commands.run import torchrun_command, train, train_on_hosts
from paceline.cli.parsing.options import Flags, resolve, run_directory, show_flags
from paceline.cli.parsing.script import resolve_script
from paceline.cli.terminal.console import Console
from paceline.config import Job
from paceline.core.checkpoint.checkpoint_schedule import FIRST_S
from paceline.core.checkpoint.checkpoints import Checkpoints, LoadedCheckpoint
from paceline.core.process.entrypoint import MODULE
from paceline.core.process.file_snapshot import DOCUMENT, FileSnapshot, file_changes, take_snapshot
from paceline.errors import ConfigError, PacelineError, UsageError, format_names, warning
from paceline.events import Summary
from paceline.report.run_directories import RunFiles, find_run, is_running, list_runs
from paceline.run.local_launch import run_here
from paceline.run_lock import is_locked, still_running
from paceline.starters.copies.saved_runs import is_run_of

VARIABLE = "PACELINE_RESUME"
LAST = "last"


def resume_run(arguments: Sequence[str], flags: Flags, engine: Callable[..., Summary] = run_here) -> int:
    """Runs ``paceline resume``. ``engine`` is the function that trains; it is called with ``resume=checkpoint``."""
    show, directory = show_flags(flags, os.environ), run_directory(flags)
    found = find_run(directory, arguments[0]) if arguments else _newest(directory)
    settings = resolve(flags, os.environ, str(found.directory / "config.toml"))
    if settings.script is None:
        why = "paceline resume starts scripts; this run has trained a function, with paceline.launch or paceline.fit"
        raise UsageError(f"run {found.name!r} cannot be resumed", why=why, fix="start your program again")
    _check_directory(found, settings.script)
    program = resolve_script((), settings)
    job = settings.job(program.name)
    if job.engine == "torchrun":
        raise UsageError(
            f"the workers of run {found.name!r} were started by torchrun",
            why="torchrun must also start the continued run; or train on this machine alone with --engine local",
            fix=f"{VARIABLE}={found.name} {torchrun_command(job, program)}",
        )
    loaded = _checkpoint(found)
    if show.dry_run:
        return dry_run(job, program, settings, show)
    before = partial(announce, loaded, take_snapshot(program), done=job if found.status == "done" else None)
    if job.engine != "local":
        return train_on_hosts(job, program, show, loaded, before=before)
    return train(job, program, show, partial(engine, resume=loaded), before=before)


def checkpoint_of_variable(
    environment: Mapping[str, str], script: Path, directory: Path, args: tuple[str, ...] | None = None
) -> LoadedCheckpoint | None:
    """Returns the checkpoint that PACELINE_RESUME selects, or None for a new run.

    The variable is the name of a run in ``directory``, or ``last``. ``last`` selects this script's newest run that has
    a checkpoint or has finished; if that run has finished, a new run starts. It skips runs with other arguments than
    ``args``, unless that is None. Raises UsageError, ConfigError.
    """
    wanted = environment.get(VARIABLE)
    if not wanted:
        return None
    if wanted != LAST:
        return _checkpoint(find_run(directory, wanted))
    other = None  # the newest unfinished run with other arguments
    for found in reversed(list_runs(directory)):
        is_candidate = found.status == "done" or Checkpoints(found.directory).paths()
        if is_candidate and _is_readable(found) and is_run_of(found.directory, script):
            if not is_run_of(found.directory, script, args):
                other = other or (found if found.status != "done" else None)
                continue
            if found.status != "done":
                return _checkpoint(found)
            print(f"note: run {found.name!r} is done, so {VARIABLE}={LAST} begins a new one", file=sys.stderr)
            return None
    text = f"note: no run of {script.name} has a checkpoint, so {VARIABLE}={LAST} begins a new one"
    if other is not None:
        text = warning(
            f"no run of {script.name} with these arguments has a checkpoint, so {VARIABLE}={LAST} begins a new one",
            why=f"run {other.name!r} has one, but had other arguments",
            fix=f"to continue that run with the new arguments: {VARIABLE}={other.name}, or PACELINE_ALLOW_CHANGES=1",
        )
    print(text, file=sys.stderr)
    return None


def directory_of(loaded: LoadedCheckpoint) -> Path:
    return loaded.path.parent.parent


def announce(loaded: LoadedCheckpoint, files: FileSnapshot, console: Console, *, done: Job | None = None) -> None:
    """Prints the step and time of the checkpoint from which a run resumes, and what has changed since. ``files``: the
    user's files now. ``done``: the run's settings if the run had already finished, else None."""
    for damage in loaded.warnings:
        console.log(f"warning: {damage}; the previous checkpoint is used instead")
    if done is not None:
        limits = [f"--{name} N" for name in ("epochs", "steps") if getattr(done, name) is not None]
        more = f"add {' or '.join(limits)}, where N includes what is finished" if limits else "change its script"
        console.log(f"note: this run had finished. To train longer, {more}")
    console.log(f"continues after step {loaded.step}, saved {loaded.time}")
    console.log(*changes_since(loaded, files))


def changes_since(loaded: LoadedCheckpoint, now: FileSnapshot) -> list[str]:
    """Returns a warning that names the files and arguments that have changed since the checkpoint, if any have."""
    try:
        before = msgspec.convert(loaded.documents.get(DOCUMENT), FileSnapshot)
    except msgspec.ValidationError:
        before = FileSnapshot()
    if not before.script or not now.script:
        return ["note: this checkpoint has no record of the script's files, so changes since then are not detected"]
    changes = file_changes(before, now, directory_of(loaded))
    kinds = {"edited": changes.edited, "new": changes.added, "removed": changes.removed}
    parts = [f"{format_names(names, most=8)} ({kind})" for kind, names in kinds.items() if names]
    if before.args != now.args:
        old, new = (shlex.join(args) or "none" for args in (before.args, now.args))
        parts.append(f"the arguments (were: {old}; now: {new})")
    if not parts:
        return []
    why = "the run continues from the checkpoint's weights, with the files and arguments as they are now"
    fix = "if that is not intended, undo the changes and resume again, or start a new run"
    return [warning(f"changed since the checkpoint: {'; '.join(parts)}", why=why, fix=fix)]


def _checkpoint(found: RunFiles) -> LoadedCheckpoint:
    if is_locked(found.directory):
        raise still_running(found.directory)
    if is_running(found.directory):
        why = f"{found.coordinator} coordinates it, and this machine takes part"
        raise UsageError(
            f"run {found.name!r} is still running", why=why, fix=f"paceline stop {shlex.quote(str(found.directory))}"
        )
    checkpoints = Checkpoints(found.directory)
    if not checkpoints.paths():
        raise _nothing_saved(found)
    return checkpoints.load_documents()


def _nothing_saved(found: RunFiles) -> PacelineError:
    """Returns an error that says why a run has no checkpoint, and how to start the run again."""
    path = f"{found.directory}/config.toml"
    others = reversed(list_runs(found.directory.parent))
    other = next((run for run in others if run.status != "done" and Checkpoints(run.directory).paths()), None)
    if found.status != "done":
        why = "the run ended before the first checkpoint was saved, after a minute of training"
        if found.setting("checkpoint_every") is not None:
            why = "the run ended before a checkpoint was saved: see --checkpoint-every"
        fix = f"start the run anew: {shlex.join(['paceline', 'run', '--config', path])}"
        if other is not None:
            fix += f"; or continue an older one: paceline resume {shlex.quote(str(other.directory))}"
        return ConfigError(f"there is no checkpoint in {found.directory}", why=why, fix=fix)
    what = f"run {found.name!r} is done and has no checkpoint to continue from"
    if other is not None:
        return UsageError(
            what, why=f"run {other.name!r} has one", fix=f"paceline resume {shlex.quote(str(other.directory))}"
        )
    why = "the checkpoints of a run that is done are deleted, unless --keep-checkpoints or --checkpoint-every is given"
    option = ["--keep-checkpoints", "1"]
    if found.steps and found.summary is not None and found.summary.seconds < FIRST_S:
        why, option = "it was over before a checkpoint was due", ["--checkpoint-every", str(found.steps)]
    return UsageError(what, why=why, fix=shlex.join(["paceline", "run", *option, "--config", path]))


def _check_directory(found: RunFiles, script: str | None) -> None:
    """Raises UsageError with a ``cd`` command if the script exists only in the folder where the run was started."""
    if script is None or script == MODULE or Path(script).exists():
        return
    for directory in found.directory.resolve().parents[1:]:
        if (directory / script).exists():
            command = shlex.join(["paceline", "resume", str(found.directory.resolve())])
            raise UsageError(
                f"script {script!r} of run {found.name!r} is not in this folder",
                why=f"the run was started in {directory}",
                fix=f"cd {shlex.quote(str(directory))} && {command}",
            )


def _newest(directory: Path) -> RunFiles:
    """Returns the newest run whose config.toml can be read, else the newest run."""
    return next(filter(_is_readable, reversed(list_runs(directory))), None) or find_run(directory, None)


def _is_readable(found: RunFiles) -> bool:
    """Returns whether the run's config.toml can be read. If not, prints a warning."""
    path = found.directory / "config.toml"
    try:
        if path.is_file():
            config_file.load(path)
    except (PacelineError, OSError) as error:
        why = error.what if isinstance(error, PacelineError) else f"{path}: {error.strerror}"
        print(f"warning: run {found.name!r} is skipped: {why}", file=sys.stderr)
        return False
    return True
