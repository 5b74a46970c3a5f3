"""The tables and the picture of ``benchmarks.time_to_loss``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

from msgspec.structs import astuple

from benchmarks.harness.trials import Outcome, Score

_STYLES = {  # label, colour, line
    "alone": ("the fastest machine alone", "black", "o-"),
    "paceline": ("paceline", "#0072b2", "-"),
    "defaults": ("paceline's defaults", "#56b4e9", "--"),
    "ddp": ("DDP", "#d55e00", "-"),
    "powersgd": ("DDP with PowerSGD", "#e69f00", "-"),
    "diloco": ("torchft's DiLoCo", "#009e73", "-"),
    "limit": ("ideal: no communication", "gray", ":"),
}


def group_scores(scores: Iterable[Score]) -> dict[str, dict[str, list[Score]]]:
    """Returns table -> row -> seeds."""
    tables: dict[str, dict[str, list[Score]]] = {}
    for score in scores:
        tables.setdefault(score.table, {}).setdefault(score.row, []).append(score)
    return tables


def format_table(rows: Mapping[str, Sequence[Score]]) -> str:
    titles = ["", "speed-up", "its steps alone", "seeds", "learning rate", "loss", "seconds"]
    titles += ["start", "batches", "rest of the steps", "evaluations", "end", "CPU seconds a step", "load"]
    lines = [titles, ["---"] * len(titles)]
    for row, scores in _fastest_first(rows):
        cells = [row, format_range([s.speedup for s in scores]), format_range([s.steps_speedup for s in scores])]
        cells += [str(len(scores)), ", ".join(sorted({f"{score.lr:g}" for score in scores}))]
        curve = _median_curve(scores)
        cells += [f"{curve[-1][1]:.3f}", f"{curve[-1][0]:.0f}"] if curve else ["diverged", ""]
        cells += [f"{median(seconds):.0f}" for seconds in zip(*(astuple(s.phases) for s in scores), strict=True)]
        cells += [f"{median(score.step_cpu_s for score in scores):.3f}", f"{max(score.load for score in scores):.0%}"]
        lines.append(cells)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def format_joins(outcome: Outcome) -> str:
    steps_s = [end_s - start_s for start_s, end_s in pairwise(outcome.times_s[:-1])]
    joins = ", ".join(f"{seconds:.0f}" for seconds in outcome.joins_s)
    longest = f"the first machine's longest step took {max(steps_s):.1f} s, and its median {median(steps_s):.1f} s"
    return f"the invited machines trained {joins} s after their commands; {longest}"


def format_range(values: Sequence[float], digits: int = 2) -> str:
    middle, lowest, highest = (f"{pick(values):.{digits}f}" for pick in (median, min, max))
    return f"{middle} ({lowest} to {highest})" if len(values) > 1 else middle


def draw_losses(title: str, rows: Mapping[str, Sequence[Score]], path: Path) -> None:
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    figure = Figure(figsize=(9, 4.2), dpi=110, layout="constrained")
    axes = figure.subplots()
    for row, scores in _fastest_first(rows):
        if curve := _median_curve(scores):
            kind, *options = row.split()
            name, colour, line = _STYLES[kind]
            flags = [f"--{option.replace('_', '-').replace('=', ' ')}".replace("auto 1", "auto") for option in options]
            label = f"{median(score.speedup for score in scores):.2f}×  {' '.join([name, *flags])}"
            width = 3 if kind == "paceline" else 1.5
            axes.plot(*zip(*curve, strict=True), line, color=colour, linewidth=width, label=label)
            axes.plot(*curve[-1], "o", color=colour)
    axes.set(xscale="log", xlabel="seconds since the command (a dot ends a whole run)", ylabel="held-out loss")
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(title, fontsize=10)
    figure.legend(loc="outside right center", title="speed-up to the same loss", frameon=False)
    figure.savefig(path)


def _fastest_first(rows: Mapping[str, Sequence[Score]]) -> list[tuple[str, Sequence[Score]]]:
    return sorted(rows.items(), key=lambda item: -median(score.speedup for score in item[1]))


def _median_curve(scores: Sequence[Score]) -> list[tuple[float, float]]:
    """Aligns the curves at their ends, since at ``async`` their lengths may differ."""
    columns = zip(*(reversed(score.curve) for score in scores if score.curve), strict=False)
    return [(median(s for s, _ in points), median(loss for _, loss in points)) for points in columns][::-1]
