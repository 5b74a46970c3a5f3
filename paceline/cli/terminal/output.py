"""Prints tables, JSON objects and errors."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TextIO

import msgspec
from rich.console import Console
from rich.text import Text

from paceline.cli.parsing.command_line import corrected, replaced
from paceline.cli.parsing.options import variable
from paceline.cli.terminal.terminal_text import folded, visible
from paceline.config import Job
from paceline.errors import Interrupted, PacelineError, ScriptError
from paceline.events import Summary


class Screen(Console):
    """A ``rich`` console that replaces control characters by visible symbols, since the text may come from users. Wraps
    lines between words on a terminal, but not in a file or pipe."""

    def __init__(self, file: TextIO) -> None:
        super().__init__(file=file, highlight=False, markup=False, emoji=False)

    def print(self, *objects: Any, **options: Any) -> None:
        super().print(*(self._shown(each) if isinstance(each, str | Text) else each for each in objects), **options)

    def _shown(self, given: str | Text) -> Text:
        text = Text(visible(given)) if isinstance(given, str) else given.copy()
        text.plain = visible(text.plain)
        return folded(text, row_cells(self))


def row_cells(screen: Console) -> int:
    """Returns the terminal's width in characters, or sys.maxsize if the output is a file or pipe."""
    return screen.width if screen.file.isatty() else sys.maxsize


def screen(*, is_stderr: bool = False) -> Screen:
    return Screen(sys.stderr if is_stderr else sys.stdout)


def print_table(screen: Console, heads: Sequence[str], rows: Iterable[Sequence[str | Text]], numbers: int = 0) -> None:
    """Prints a table whose last ``numbers`` columns are aligned right. Without ``heads``, rows are a label and a text.

    Never shortens a cell, so that names and paths can be copied. If rows are too long for the terminal, each row's
    first cell is printed on a line of its own.
    """
    if not heads:
        _print_details(screen, [(str(label), str(text)) for label, text in rows])
        return
    cells = [[Text(_in_one_line(cell), getattr(cell, "style", "")) for cell in row] for row in rows]
    in_one, in_two = [heads], [row for row in zip(*map(_in_two_rows, heads), strict=True) if any(row)]
    for gap, titles in ((3, in_one), (2, in_one), (2, in_two)):
        table = [*([Text(title, "dim") for title in row] for row in titles), *cells]
        widths = [max(cell.cell_len for cell in column) for column in zip(*table, strict=True)]
        if fits := sum(widths) + gap * (len(widths) - 1) <= row_cells(screen):
            break
    for first, *others in table:
        for place, (cell, width) in enumerate(zip(others, widths[1:], strict=True), start=1):
            cell.align("left" if place < len(widths) - numbers else "right", width)
        if fits:
            first.align("left", widths[0])
        elif first:
            screen.print(first, soft_wrap=True)
        line = Text(" " * gap).join([first if fits else Text(""), *others])
        line.rstrip()
        screen.print(line, soft_wrap=True)


def _in_two_rows(title: str) -> tuple[str, str]:
    """Breaks a column's title at a space, so that the column can be as narrow as possible."""
    cuts = [(title[:at], title[at + 1 :]) for at, each in enumerate(title) if each == " "]
    return min(cuts, key=lambda rows: max(map(len, rows)), default=("", title))


def _in_one_line(cell: str | Text) -> str:
    return visible(str(cell)).replace("\n", "␊")


def _print_details(screen: Console, rows: Sequence[tuple[str, str]]) -> None:
    indent = max(len(label) for label, _ in rows) + 3
    for label, told in rows:
        text = Text(f"{label:{indent}}" + told.replace("\n", "\n" + " " * indent))
        text.stylize("dim", 0, len(label))
        screen.print(text, soft_wrap=True)


def print_json(value: object) -> None:
    """Prints one line of JSON to stdout. NaN and infinity become null."""
    print(msgspec.json.encode(value).decode(), flush=True)


def result(
    job: Job | None, summary: Summary | None, failure: PacelineError | None, keys: Mapping[str, object]
) -> dict[str, object]:
    """Returns the object that ``--json`` prints at the end of a run. Values are null if the run never started."""
    answer: dict[str, object] = dict.fromkeys(Summary.__struct_fields__)
    if job is not None:
        answer |= {"pace": str(job.pace), "workers": job.workers, "servers": job.servers}
    if summary is not None:
        answer |= {key: getattr(summary, key) for key in answer}
    answer |= keys
    if failure is not None:
        if answer["status"] in (None, "done"):
            answer["status"] = "interrupted" if isinstance(failure, Interrupted) else "failed"
        answer |= {"error": failure.what, "exit_code": failure.exit_code}
    return answer


def report(error: PacelineError, stderr: TextIO, tokens: Sequence[str] = ()) -> None:
    """Prints the script's traceback, if the error has one, then the lines ``error:``, ``why:`` and ``fix:``.

    ``tokens``: the command line after ``paceline``, from which a corrected command is built for ``fix:``. Without
    tokens, ``fix:`` names environment variables to set instead.
    """
    if isinstance(error, ScriptError) and error.traceback:
        stderr.write(visible(error.traceback.rstrip("\n")) + "\n\n")
    if error.meant is not None and tokens:
        error.fix = replaced(tokens, *error.meant)
    elif error.options and tokens:
        error.fix = corrected(tokens, error.options)
    elif error.options:
        values = {name: int(value) if value is True else value for name, value in error.options.items()}
        error.fix = " ".join(f"{variable(name)}={shlex.quote(str(value))}" for name, value in values.items())
    Screen(stderr).print(str(error) if isinstance(error, Interrupted) else f"error: {error}", soft_wrap=True)
    stderr.flush()
