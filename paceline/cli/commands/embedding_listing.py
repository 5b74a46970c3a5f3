"""``paceline embeddings``: lists or exports the tables of ``paceline.Embedding`` in a run's newest checkpoint."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from paceline.cli.commands.runs import named
from paceline.cli.parsing.command_line import nearest
from paceline.cli.parsing.options import Flags, run_directory
from paceline.cli.terminal import formatting
from paceline.cli.terminal.output import print_json, print_table, screen
from paceline.core.checkpoint.checkpoints import Checkpoints, LoadedCheckpoint
from paceline.errors import ConfigError, UsageError
from paceline.report.run_directories import RunFiles, find_run

_HEADS = ("table", "rows", "width", "size", "occurrences", "last use, steps ago")


def show_rows(arguments: Sequence[str], flags: Flags) -> int:
    run = find_run(run_directory(flags), next(iter(arguments), None))
    loaded = _newest_checkpoint(run)
    from paceline.extensions.embeddings.saved_tables import SavedTables  # imports torch, which takes time

    tables = SavedTables(loaded)
    if not tables.names:
        raise ConfigError(
            f"the checkpoint of run {run.name!r} has no paceline.Embedding",
            why=f"all its parameters are in {formatting.format_path(loaded.path / 'model.safetensors')}",
            fix="see other runs: paceline runs list",
        )
    name = _chosen(arguments[1], tables.names, run) if len(arguments) > 1 else None
    answer = {"run": run.name, "step": loaded.step, "time": loaded.time}
    if "output" in flags:
        path = Path(str(flags["output"])).expanduser()
        rows = tables.export(path, name)
        if "json" in flags:
            print_json({**answer, "output": str(path), "rows": rows})
        else:
            what = formatting.plural(sum(rows.values()), "row") + (" and the dense weights" if name is None else "")
            screen().print(
                f"{path} has {what} of step {loaded.step:,}: {formatting.size(path.stat().st_size)}", soft_wrap=True
            )
        return 0
    found = [tables.figures(each) for each in (tables.names if name is None else [name])]
    if "json" in flags:
        print_json({**answer, "tables": found})
        return 0
    cells = [
        (
            one.table or "(the model)",
            f"{one.rows:,}",
            str(one.width),
            formatting.size(one.size_bytes),
            f"{one.occurrences:,}",
            f"{one.newest_steps:,} to {one.oldest_steps:,}" if one.rows else "-",
        )
        for one in found
    ]
    screen().print(f"{run.name}, checkpoint of step {loaded.step:,}", style="bold", soft_wrap=True)
    print_table(screen(), _HEADS, cells, numbers=5)
    return 0


def _newest_checkpoint(run: RunFiles) -> LoadedCheckpoint:
    checkpoints = Checkpoints(run.directory)
    if not checkpoints.paths():
        is_done = run.status == "done"
        raise ConfigError(
            f"run {run.name!r} has no checkpoint",
            why="a run that is done keeps none, unless --keep-checkpoints or --checkpoint-every is given"
            if is_done
            else "it has not saved one: see --checkpoint-every",
            fix="call table.export(path) at the end of the script, or paceline.export_model(model, path)",
        )
    loaded = checkpoints.load()
    for warning in loaded.warnings:
        screen(is_stderr=True).print(f"warning: {warning}; the previous checkpoint is used instead", soft_wrap=True)
    return loaded


def _chosen(typed: str, names: Sequence[str], run: RunFiles) -> str:
    if (name := typed if typed in names else typed.removesuffix(".weight")) in names:
        return name
    what, why = f"run {run.name!r} has no table {typed!r}", f"its tables are {', '.join(names)}"
    if close := nearest(typed, names):
        raise UsageError(what, why=why, meant=(typed, close))
    raise UsageError(what, why=why, fix=f"paceline embeddings {named(run.directory)}")
