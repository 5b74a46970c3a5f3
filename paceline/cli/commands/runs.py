"""Prints run directories as text or as JSON, for ``paceline runs list`` and ``runs show``."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from rich.text import Text

from paceline.cli.parsing.options import Flags, run_directory
from paceline.cli.terminal import formatting
from paceline.cli.terminal.console import energy_line, step_text
from paceline.cli.terminal.output import print_json, print_table, screen
from paceline.config import Job
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import UsageError
from paceline.events import Notice, read_records
from paceline.report.run_directories import RunFiles, find_run, last_notices, list_runs

STATUS_STYLES = {"done": "green", "failed": "red", "interrupted": "yellow", "lost": "red", "unreadable": "red"}
_HOW_ENDED = {"failed": "has failed", "interrupted": "was interrupted", "lost": "was lost"}
NOTICES = 5


def show_list(arguments: Sequence[str], flags: Flags) -> int:
    directory, ours = run_directory(flags), screen()
    runs = list_runs(directory)
    if "json" in flags:
        print_json([_row(run) for run in runs])
        return 0
    if not runs:
        ours.print(f"No runs in {directory.absolute()} yet. Start one: paceline run train.py", soft_wrap=True)
        return 0
    rows = [
        (
            run.name,
            Text(run.status, STATUS_STYLES.get(run.status, "")),
            row["pace"] or "-",
            "-" if row["workers"] is None else str(row["workers"]),
            "-" if row["steps"] is None else f"{row['steps']:,}",
            formatting.loss(row["loss"]),
            formatting.rate(row["samples_per_s"] or 0.0),
        )
        for run, row in zip(runs, map(_row, runs), strict=True)
    ]
    print_table(ours, ("run", "status", "pace", "workers", "steps", "loss", "samples/s"), rows, numbers=4)
    for run in reversed(runs):
        if run.status == "lost" and run.open_orders and run.setting("standby") != "none":
            line = f"{run.name} may continue on its other machines. Look for it: paceline attach {named(run.directory)}"
            ours.print(line, soft_wrap=True)
            break
        if command := _continued_by(run):
            ours.print(f"{run.name} {_HOW_ENDED[run.status]}. Continue it: {command}", soft_wrap=True)
            break
    return 0


def show_run(arguments: Sequence[str], flags: Flags) -> int:
    run, ours = find_run(run_directory(flags), next(iter(arguments), None)), screen()
    if "json" in flags:
        info = msgspec.to_builtins(run.info) if run.info is not None else None
        summary = msgspec.to_builtins(run.summary) if run.summary is not None else None
        print_json({**_row(run), "directory": str(run.directory), "info": info, "summary": summary})
        return 0
    if run.info is None and run.summary is None:
        why = f"run.json and summary.json in {run.directory} are damaged"
        raise UsageError(f"run {run.name!r} cannot be read", why=why, fix="paceline runs list")
    ours.print(run.name, style="bold", soft_wrap=True)
    print_table(ours, (), [(Text(name, "dim"), value) for name, value in _details(run)])
    return 0


def named(directory: Path) -> str:
    """Returns what to type for a run in a command: its name if the run is in the default folder, else its path."""
    return shlex.quote(directory.name if directory.parent == Job.run_dir else formatting.format_path(directory))


def resume_command(directory: Path, engine: str) -> str:
    """Returns the command that continues a run, or "" if it has no checkpoint."""
    if not Checkpoints(directory).paths():
        return ""
    if engine == "torchrun":
        return f"PACELINE_RESUME={named(directory)} torchrun ... (the rest as before)"
    return f"paceline resume {named(directory)}"


def _continued_by(run: RunFiles) -> str:
    """Returns the command that continues a run that has ended early, or "" if none does."""
    if run.status not in _HOW_ENDED or run.info is None or run.setting("script") is None:
        return ""
    return resume_command(run.directory, run.info.engine)


def _row(run: RunFiles) -> dict[str, Any]:
    source = run.summary or run.info
    return {
        "run": run.name,
        "status": run.status,
        **{key: getattr(source, key, None) for key in ("pace", "workers", "servers")},
        "steps": run.steps,
        "loss": run.loss,
        "samples_per_s": run.summary.samples_per_s if run.summary else None,
    }


def _details(run: RunFiles) -> list[tuple[str, str]]:
    summary, info = run.summary, run.info
    exit_code = f" (exit code {summary.exit_code})" if summary and summary.exit_code else ""
    rows = [("status", f"{run.status}{exit_code}"), ("reason", summary.reason if summary else "")]
    if run.status in _HOW_ENDED:
        rows.append(("continue", _continued_by(run) or "not possible: there is no checkpoint"))
    if info is not None:
        servers = f", {formatting.plural(info.servers, 'server')}" if info.servers else ""
        workers = formatting.plural(info.workers, "worker")
        rows += [
            ("command", _command(info.argv)),
            ("script", _script(run, info.argv)),
            ("started", info.started or "-"),
            ("processes", f"{workers}{servers}, pace {info.pace}, engine {info.engine}"),
            ("coordinator", run.coordinator if info.engine == "ssh" else ""),
            ("step", _step(run)),
            ("seed", str(info.seed)),
            ("versions", ", ".join(f"{name} {version}" for name, version in info.versions.items()) or "-"),
            ("git", info.git or "-"),
        ]
    rows += [("steps", "" if run.steps is None else f"{run.steps:,}"), ("loss", formatting.loss(run.loss))]
    if summary is not None:
        rows += [
            ("samples", f"{summary.samples:,} in {formatting.duration(summary.seconds)} of training"),
            ("speed", f"{formatting.rate(summary.samples_per_s)} samples/s"),
            ("cpu" if summary.energy_j is None else "energy", energy_line(summary)),
            ("sent", f"{formatting.size(summary.bytes_sent)} to other machines" if summary.bytes_sent else ""),
        ]
    rows.append(("time", _shares(run.directory)))
    compared = [notice for notice in read_records(run.directory / "events.jsonl", Notice) if notice.kind == "compared"]
    rows += [("first step", notice.text.removeprefix("first step ")) for notice in compared[-1:]]
    for notice in last_notices(run.directory, NOTICES):
        rows.append(("event", f"{formatting.duration(notice.time_s)} after the start: {notice.text}"))
    for name, part in (("plot", "plots/loss.png"), ("logs", "logs"), ("config", "config.toml")):
        path = run.directory / part
        rows.append((name, formatting.format_path(path) if path.exists() else ""))
    return [(name, value) for name, value in rows if value]


def _step(run: RunFiles) -> str:
    """Returns text such as ``4 batches per step`` for a run with ``--batches-per-step``; else ""."""
    batches, audit = run.setting("batches_per_step"), run.setting("audit")
    return step_text(batches, audit if isinstance(audit, float) else 0.0) if isinstance(batches, int) else ""


def _command(argv: list[str]) -> str:
    """Returns the command that started the run, such as ``paceline run train.py``."""
    program = Path(argv[0]).name if argv else "-"
    return shlex.join(["paceline" if program == "__main__.py" else program, *argv[1:]])


def _script(run: RunFiles, argv: list[str]) -> str:
    """Returns the script and its arguments if the command ``argv`` does not name it, as after a resume; else ""."""
    script, args = run.setting("script"), run.setting("args")
    if not isinstance(script, str) or Path(script) in map(Path, argv):
        return ""
    return shlex.join([script, *(args if isinstance(args, tuple) else ())])


def _shares(directory: Path) -> str:
    """Returns how the workers spent their time: ``computing 80 %, exchanging 15 %, waiting 5 %``."""
    from paceline.report.series import read_series  # imports numpy, which takes time

    shares = read_series(directory / "metrics.jsonl", most=1).shares()
    return ", ".join(f"{name} {formatting.percent(part)}" for name, part in shares.items() if any(shares.values()))
