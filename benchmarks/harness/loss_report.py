"""The tables and the picture of ``benchmarks.time_to_loss``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median

from benchmarks.harness.trials import Score

_STYLES = {  # label, colour, line
    "alone": ("the fastest machine alone", "black", "o-"),
    "paceline": ("paceline", "#0072b2", "-"),
    "defaults": ("paceline's defaults", "#56b4e9", "--"),
    "ddp": ("DDP", "#d55e00", "-"),
    "powersgd": ("DDP with PowerSGD", "#e69f00", "-"),
    "diloco": ("torchft's DiLoCo", "#009e73", "-"),
    "limit": ("the limit: a free exchange", "gray", ":"),
}


def group_scores(scores: Iterable[Score]) -> dict[str, dict[str, list[Score]]]:
    """Returns table -> row -> seeds."""
    tables: dict[str, dict[str, list[Score]]] = {}
    for score in scores:
        tables.setdefault(score.table, {}).setdefault(score.row, []).append(score)
    return tables


def format_table(rows: Mapping[str, Sequence[Score]]) -> str:
    lines = ["| | times as soon | seeds | learning rate | loss | seconds | start-up, s | load |", "|---" * 8 + "|"]
    for row, scores in _fastest_first(rows):
        speedups = [score.speedup for score in scores]
        cells = [row, f"{median(speedups):.2f} ({min(speedups):.2f} to {max(speedups):.2f})", str(len(scores))]
        cells.append(", ".join(sorted({f"{score.lr:g}" for score in scores})))
        curve = _median_curve(scores)
        cells += [f"{curve[-1][1]:.3f}", f"{curve[-1][0]:.1f}"] if curve else ["diverged", ""]
        startup_s = median(score.startup_s for score in scores)
        cells += [f"{startup_s:.1f}", f"{max(score.load for score in scores):.0%}"] if startup_s else ["", ""]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def draw_losses(title: str, rows: Mapping[str, Sequence[Score]], path: Path) -> None:
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    figure = Figure(figsize=(9, 4.2), dpi=110, layout="constrained")
    axes = figure.subplots()
    for row, scores in _fastest_first(rows):
        if curve := _median_curve(scores):
            kind, *options = row.split()
            name, colour, line = _STYLES[kind]
            label = "\n".join([f"{median(score.speedup for score in scores):.2f}×  {name}", " ".join(options)]).strip()
            width = 3 if kind == "paceline" else 1.5
            axes.plot(*zip(*curve, strict=True), line, color=colour, linewidth=width, label=label)
            axes.plot(*curve[-1], "o", color=colour)
    axes.set(xscale="log", xlabel="seconds since the first step (a dot ends a whole run)", ylabel="held-out loss")
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(title, fontsize=10)
    figure.legend(loc="outside right center", title="times as soon at the same loss", frameon=False)
    figure.savefig(path)


def _fastest_first(rows: Mapping[str, Sequence[Score]]) -> list[tuple[str, Sequence[Score]]]:
    return sorted(rows.items(), key=lambda item: -median(score.speedup for score in item[1]))


def _median_curve(scores: Sequence[Score]) -> list[tuple[float, float]]:
    """Aligns the curves at their ends, since at ``async`` their lengths may differ."""
    columns = zip(*(reversed(score.curve) for score in scores if score.curve), strict=False)
    return [(median(s for s, _ in points), median(loss for _, loss in points)) for points in columns][::-1]
