"""Formats the table of the progress display, with a line for each worker, or for each of several machines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from rich.text import Text

from paceline.cli.terminal import formatting
from paceline.cli.terminal.terminal_text import escape_control_chars
from paceline.events import STATES_BY_URGENCY, MachineStatus, WorkerState, WorkerStatus

type _Status = WorkerStatus | MachineStatus

_MIN_LINES_IF_SHORTENED = 4  # the header, two workers, and a line with the number of omitted workers
_MAX_HOST_WIDTH = 24
_BAR_WIDTH = 10
_STYLE_BY_STATE: dict[WorkerState, str] = {
    "lost": "red",
    "no answer": "red",
    "paused": "yellow",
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
    shown, hidden = _select_rows(workers, height)
    counts_steps = any(worker.steps_per_s for worker in workers) and not any(each.samples_per_s for each in workers)
    ranks = _column("worker", [Text(str(worker.rank)) for worker in shown], is_numeric=True)
    hosts = [_column("machine", [_format_host(worker.host) for worker in shown])] * any(each.host for each in workers)
    states = _state_column(shown)
    speeds = _rate_column(
        "  steps/s" if counts_steps else "samples/s",
        [each.steps_per_s if counts_steps else each.samples_per_s for each in shown],
    )
    shares = _percent_column("waiting", [each.waiting for each in shown])
    network = [_percent_column("network", [each.network or None for each in shown])]
    network *= any(each.network for each in workers)
    bars = _column("", [_format_waiting_bar(worker.waiting) for worker in shown])
    layouts = (
        [ranks, *hosts, states, speeds, *network, shares, bars],
        [ranks, *hosts, states, speeds, *network, shares],
        [ranks, states, speeds, *network, shares],
        [ranks, states, speeds, shares],
    )
    return _format_first_fitting(layouts, hidden, width) if shown else []


def format_machine_table(machines: Sequence[MachineStatus], *, width: int, height: int) -> list[Text]:
    """Like ``format_worker_table``. If ``width`` is small, drops the columns that the progress line or the sentence
    about a bottleneck can replace."""
    shown, hidden = _select_rows(machines, height)
    names = _column("machine", [_format_host(machine.name) for machine in shown])
    ranks = _column("workers", [_format_host(",".join(map(str, machine.ranks))) for machine in shown])
    states = _state_column(shown)
    shares = _percent_column("share", [machine.share or None for machine in shown])
    speeds = _rate_column("samples/s", [machine.samples_per_s for machine in shown])
    links = [
        _rate_column("Mbit/s up", [8e-6 * (machine.send_bytes_per_s or 0) for machine in shown]),
        _rate_column("down", [8e-6 * (machine.receive_bytes_per_s or 0) for machine in shown]),
    ]
    network = _percent_column("network", [machine.network or None for machine in shown])
    waiting = _percent_column("waiting", [machine.waiting for machine in shown])
    layouts = (
        [names, ranks, states, shares, speeds, *links, network, waiting],
        [names, states, shares, speeds, *links, network, waiting],
        [names, states, shares, *links, network, waiting],
        [names, states, shares, *links],
        [names, states, shares],
    )
    return _format_first_fitting(layouts, hidden, width) if shown else []


def _select_rows[Row: _Status](rows: Sequence[Row], height: int) -> tuple[list[Row], list[Row]]:
    """Returns the rows to show, and the others. Prefers rows with an urgent state."""
    if len(rows) < height:
        return list(rows), []
    by_urgency = sorted(rows, key=lambda row: STATES_BY_URGENCY.index(row.state))
    count = height - 2 if height >= _MIN_LINES_IF_SHORTENED else 0
    return sorted(by_urgency[:count], key=rows.index), by_urgency[count:]


def _format_first_fitting(layouts: Iterable[Sequence[list[Text]]], hidden: Sequence[_Status], width: int) -> list[Text]:
    for columns in layouts:
        lines = [Text("  ").join([Text(), *cells]) for cells in zip(*columns, strict=True)]
        if lines[0].cell_len <= width:
            return [*lines, _format_hidden_rows(hidden, width)] if hidden else lines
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


def _state_column(rows: Sequence[_Status]) -> list[Text]:
    return _column("state", [Text(f"{row.state:{_STATE_WIDTH}}", _STYLE_BY_STATE[row.state]) for row in rows])


def _rate_column(title: str, rates: Sequence[float]) -> list[Text]:
    return _column(title, [Text(formatting.format_rate(rate)) for rate in rates], is_numeric=True)


def _percent_column(title: str, fractions: Sequence[float | None]) -> list[Text]:
    cells = [Text("-" if fraction is None else formatting.format_percent(fraction)) for fraction in fractions]
    return _column(title, cells, is_numeric=True)


def _format_host(host: str) -> Text:
    text = Text(escape_control_chars(host))
    text.truncate(_MAX_HOST_WIDTH, overflow="ellipsis")
    return text


def _format_waiting_bar(waiting: float | None) -> Text:
    return Text(" " * _BAR_WIDTH) if waiting is None else format_bar(waiting, _BAR_WIDTH, "yellow")


def _format_hidden_rows(rows: Sequence[_Status], width: int) -> Text:
    counts = ", ".join(f"{state}: {count}" for state, count in Counter(row.state for row in rows).items())
    line = Text(f"  and {len(rows):,} more ({counts})", "dim")
    line.truncate(width, overflow="ellipsis")
    return line


def format_bottleneck(sentence: str, width: int) -> Text:
    line = Text(f"  {escape_control_chars(sentence)}", "yellow")
    line.truncate(width, overflow="ellipsis")
    return line
