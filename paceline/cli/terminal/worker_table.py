"""Formats the table of the progress display, with a line for each worker."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from rich.text import Text

from paceline.cli.terminal import formatting
from paceline.cli.terminal.terminal_text import escape_control_chars
from paceline.events import WorkerState, WorkerStatus

_MIN_LINES_IF_SHORTENED = 4  # the header, two workers, and a line with the number of omitted workers
_MAX_HOST_WIDTH = 24
_BAR_WIDTH = 10
# If not all workers fit, the table prefers workers whose state is listed earlier here.
_STYLE_BY_STATE: dict[WorkerState, str] = {
    "lost": "red",
    "no answer": "red",
    "catches up": "cyan",
    "starts": "cyan",
    "regroups": "cyan",
    "saves": "cyan",
    "computes": "green",
    "waits": "yellow",
    "done": "dim",
}
_STATE_WIDTH = max(map(len, _STYLE_BY_STATE))


def format_worker_table(workers: Sequence[WorkerStatus], *, width: int, height: int) -> list[Text]:
    """Returns at most ``height`` lines of at most ``width`` characters; [] if no useful table fits.

    If ``width`` is small, drops the bars first, then the machine names. If ``height`` is small, the last line says how
    many workers are left out.
    """
    shown = list(workers)
    hidden = list[WorkerStatus]()
    if len(workers) >= height:
        if height < _MIN_LINES_IF_SHORTENED:
            return []
        by_urgency = sorted(workers, key=lambda worker: [*_STYLE_BY_STATE].index(worker.state))
        shown = sorted(by_urgency[: height - 2], key=lambda worker: worker.rank)
        hidden = by_urgency[height - 2 :]
    counts_steps = any(worker.steps_per_s for worker in workers) and not any(each.samples_per_s for each in workers)
    ranks = _column("worker", [Text(str(worker.rank)) for worker in shown], is_numeric=True)
    hosts = [_column("machine", [_format_host(worker.host) for worker in shown])] * any(each.host for each in workers)
    states = _column("state", [Text(f"{each.state:{_STATE_WIDTH}}", _STYLE_BY_STATE[each.state]) for each in shown])
    speeds = _column(
        "  steps/s" if counts_steps else "samples/s",
        [Text(formatting.format_rate(each.steps_per_s if counts_steps else each.samples_per_s)) for each in shown],
        is_numeric=True,
    )
    shares = _percent_column("waiting", [each.waiting for each in shown])
    network = [_percent_column("network", [each.network or None for each in shown])]
    network *= any(each.network for each in workers)
    bars = _column("", [_format_waiting_bar(worker.waiting) for worker in shown])
    for columns in (
        [ranks, *hosts, states, speeds, *network, shares, bars],
        [ranks, *hosts, states, speeds, *network, shares],
        [ranks, states, speeds, *network, shares],
        [ranks, states, speeds, shares],
    ):
        lines = [Text("  ").join([Text(), *cells]) for cells in zip(*columns, strict=True)]
        if shown and lines[0].cell_len <= width:
            return [*lines, _format_hidden_workers(hidden, width)] if hidden else lines
    return []


def format_bar(fraction: float, width: int, colour: str) -> Text:
    """Returns a bar that is filled to ``fraction``. The unfilled part is thinner, so the bar is readable without
    colours."""
    halves = round(min(max(fraction, 0.0), 1.0) * width * 2)
    full = "━" * (halves // 2) + "╸" * (halves % 2)
    return Text.assemble((full, f"not bold {colour}"), ("─" * (width - len(full)), "not bold bright_black"))


def _column(title: str, cells: Sequence[Text], *, is_numeric: bool = False) -> list[Text]:
    column = [Text(title, "dim"), *cells]
    width = max(cell.cell_len for cell in column)
    for cell in column:
        cell.align("right" if is_numeric else "left", width)
    return column


def _percent_column(title: str, fractions: Sequence[float | None]) -> list[Text]:
    cells = [Text("-" if fraction is None else formatting.format_percent(fraction)) for fraction in fractions]
    return _column(title, cells, is_numeric=True)


def _format_host(host: str) -> Text:
    text = Text(escape_control_chars(host))
    text.truncate(_MAX_HOST_WIDTH, overflow="ellipsis")
    return text


def _format_waiting_bar(waiting: float | None) -> Text:
    return Text(" " * _BAR_WIDTH) if waiting is None else format_bar(waiting, _BAR_WIDTH, "yellow")


def _format_hidden_workers(workers: Sequence[WorkerStatus], width: int) -> Text:
    counts = ", ".join(f"{state}: {count}" for state, count in Counter(each.state for each in workers).items())
    line = Text(f"  and {len(workers):,} more ({counts})", "dim")
    line.truncate(width, overflow="ellipsis")
    return line
