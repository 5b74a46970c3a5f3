"""Plots the loss of one run, or of several. Needs no screen, and leaves the script's matplotlib settings alone."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from paceline.events import Notice, read_records
from paceline.report.series import Series, final_loss, read_gradients, read_series, smoothed

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from paceline.report.comparison import Comparison

INK, GREY, LINE = "#22272e", "#7a828c", "#1f5fa8"
MARKS = {"died": ("#d1603d", "v", "a process died"), "resume": ("#3d8b5a", ">", "the run was resumed")}
SHARES = {"computing": "#9dc3a5", "exchanging": "#f0c36d", "waiting": "#d98880"}
# Line colours of a comparison plot, one for each configuration
COLOURS = (LINE, "#d1603d", "#3d8b5a", "#8a5aa8", "#c49a1a", "#4bacc6", "#7a828c", "#b5476d")
MAX_NAMES = 24  # the most layer names in the legend of the gradient plot
LOG_RATIO = 30.0  # a loss that falls by more than this factor is drawn on a logarithmic axis


def loss_plot(directory: Path) -> Path | None:
    """Plots the losses in metrics.jsonl to plots/loss.png, and returns the path of the plot.

    Returns None if fewer than 2 losses were logged, or if the file cannot be written. Marks where a process died and
    where the run was resumed. The lower plot shows how much time workers spent on computing, exchanging and waiting.
    """
    series = read_series(directory / "metrics.jsonl")
    if np.count_nonzero(series.losses) < 2:
        return None
    figure = _figure(8.0, 5.0)
    top, bottom = figure.subplots(2, 1, sharex=True, height_ratios=[5, 1])
    _draw_loss(top, series)
    _mark_events(top, series, directory / "events.jsonl")
    _draw_shares(bottom, series)
    bottom.set_xlim(series.step[0], max(series.step[-1], series.step[0] + 1))
    top.legend(frameon=False, fontsize=9, labelcolor=INK, loc="best")
    _title(top, f"Loss of {directory.resolve().name}", final_loss_in_words(series))
    bottom.set_xlabel("step", color=INK)
    bottom.xaxis.set_major_formatter("{x:,.0f}")
    bottom.xaxis.get_major_locator().set_params(integer=True)
    return _saved(figure, directory / "plots" / "loss.png")


def gradient_plot(directory: Path) -> Path | None:
    """Plots the gradient norm of each layer to plots/gradients.png, from the first layer in violet to the last in
    yellow. Returns None if no norms were recorded, or if the file cannot be written."""
    layers = {name: norms for name, norms in read_gradients(directory / "metrics.jsonl").items() if len(norms) > 1}
    if not layers:
        return None
    from matplotlib import colormaps

    figure = _figure(8.0, 5.0)
    axes = figure.subplots()
    apart = -(-len(layers) // MAX_NAMES)  # the legend names every n-th layer only, if there are too many
    for place, (name, norms) in enumerate(layers.items()):
        colour = colormaps["viridis"](0.95 * place / max(len(layers) - 1, 1))
        axes.plot(
            *zip(*norms, strict=True), color=colour, linewidth=1.2, label="_" * (place % apart > 0) + _plain(name)
        )
    axes.set_yscale("log")
    axes.set_ylabel("gradient norm", color=INK)
    axes.set_xlabel("step", color=INK)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    _title(axes, f"Gradient norm of each layer in {directory.resolve().name}")
    figure.legend(loc="outside right upper", frameon=False, fontsize=8, labelcolor=INK)
    return _saved(figure, directory / "plots" / "gradients.png")


def rates_plot(rates: Sequence[float], losses: Sequence[float], chosen: float | None, path: Path) -> Path | None:
    """Plots the loss over the learning rate, with a line at the chosen one. Returns None if it cannot be written."""
    figure = _figure(8.0, 5.0)
    axes = figure.subplots()
    axes.plot(rates, losses, color=LINE, linewidth=1.8)
    axes.set_ylim(0.9 * min(losses), 1.05 * min(max(losses), 2 * losses[0]))
    axes.set_xscale("log")
    axes.set_xlabel("learning rate", color=INK)
    axes.set_ylabel("loss", color=INK)
    told = "it did not fall at any of them"
    if chosen is not None:
        told = "dotted: the suggested rate, a tenth of that with the lowest loss"
        axes.axvline(chosen, color=GREY, linewidth=1.2, linestyle=":")
        _write(axes, f"{chosen:g}", chosen, (5, -12))
    _title(axes, "Loss while the learning rate rises", told)
    return _saved(figure, path)


def comparison_plot(found: Comparison, path: Path) -> Path | None:
    """Plots the loss against time and against samples, with one colour for each configuration, and how the workers
    spent their time. Returns ``path``; None if no run has logged a loss, or if the file cannot be written."""
    if not any(np.isfinite(curve.loss).any() for curves in found.ways.values() for curve in curves):
        return None
    figure = _figure(10.0, 4.6 + 0.25 * len(found.ways))
    places = figure.subplot_mosaic([["time", "samples"], ["shares", "shares"]], height_ratios=[14, 1 + len(found.ways)])
    over_time, over_samples, shares = places.values()
    over_samples.sharey(over_time)
    for place, (name, curves) in enumerate(found.ways.items()):
        colour = COLOURS[place % len(COLOURS)]
        for number, curve in enumerate(curves):
            for axes, along in ((over_time, curve.time_s), (over_samples, curve.trained)):
                axes.plot(
                    along, curve.loss, color=colour, linewidth=1.6, alpha=0.85, label="" if number else _plain(name)
                )
        left, parts = 0.0, 100 * np.mean([curve.shares for curve in curves], axis=0)
        for (label, fill), part in zip(SHARES.items(), parts, strict=True):
            shares.barh(_plain(name), part, left=left, color=fill, label="" if place else label)
            left += part
    if found.goal is not None:
        for axes in (over_time, over_samples):
            axes.axhline(found.goal, color=GREY, linewidth=0.8, linestyle=":")
        known = np.concatenate([curve.loss for curves in found.ways.values() for curve in curves])
        if np.nanmin(known) > 0 and np.nanmax(known) / np.nanmin(known) > LOG_RATIO:
            over_time.set_yscale("log")
        over_time.legend(frameon=False, fontsize=9, labelcolor=INK)
    _title(over_time, "Loss over time")
    _title(over_samples, f"Loss over {found.unit}")
    over_time.set_ylabel("loss", color=INK)
    over_time.set_xlabel("seconds of training", color=INK)
    over_samples.set_xlabel(found.unit, color=INK)
    over_samples.xaxis.set_major_formatter("{x:,.0f}")
    shares.invert_yaxis()
    shares.set_xlim(0, 100)
    shares.set_xlabel("% of the workers' time", color=INK)
    shares.legend(frameon=False, fontsize=8, labelcolor=INK, ncols=3, loc="lower left", bbox_to_anchor=(0.0, 1.0))
    return _saved(figure, path)


def _figure(width: float, height: float) -> Figure:
    # Import matplotlib only here: that takes most of a second. Use no pyplot, which could change the script's own
    # figures.
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=144, layout="constrained")
    FigureCanvasAgg(figure)
    return figure


def _title(axes: Axes, title: str, told: str = "") -> None:
    """Sets the title of a plot. ``told`` is an optional subtitle."""
    axes.set_title(_plain(title) + "\n" * bool(told), loc="left", fontsize=11, color=INK)
    if told:
        _write(axes, told, axes.get_xlim()[0], (0, 6))


def _write(axes: Axes, text: str, x: float, offset: tuple[float, float]) -> None:
    """Writes ``text`` at the top edge of the plot, at the data coordinate ``x``, shifted by ``offset`` points."""
    at = axes.get_xaxis_transform()  # x is in data coordinates; y runs from 0 (bottom) to 1 (top)
    axes.annotate(text, (x, 1.0), offset, at, "offset points", fontsize=10, color=LINE)


def _plain(text: str) -> str:
    """Escapes dollar signs, so that matplotlib does not render a user's text as a formula."""
    return text.replace("$", r"\$")


def _saved(figure: Figure, path: Path) -> Path | None:
    for axes in figure.get_axes():
        axes.spines[["top", "right"]].set_visible(False)
        axes.spines[["left", "bottom"]].set_color(GREY)
        axes.tick_params(colors=GREY, labelcolor=INK, labelsize=9)
    try:
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path)
    except OSError:  # a full disk, for example
        return None
    return path


def _draw_loss(axes: Axes, series: Series) -> None:
    drawn = Series(*(column[series.losses > 0] for column in series))
    losses = drawn.loss_sum / drawn.losses
    logarithmic = drawn.low.min() > 0 and losses.max() / losses.min() > LOG_RATIO
    if drawn.losses.max() > 1:
        axes.fill_between(drawn.step, drawn.low, drawn.high, color=LINE, alpha=0.12, linewidth=0)
    axes.plot(drawn.step, losses, color=LINE, alpha=0.3, linewidth=0.8, label="each step")
    mean = np.exp(smoothed(np.log(losses))) if logarithmic else smoothed(losses)
    axes.plot(drawn.step, mean, color=LINE, linewidth=1.8, label="moving average")
    if logarithmic:
        axes.set_yscale("log")
    axes.set_ylabel("loss", color=INK)
    axes.grid(axis="y", color="#e6e8eb", linewidth=0.8)
    axes.set_axisbelow(True)


def final_loss_in_words(series: Series) -> str:
    """Returns the final loss as text, and says how it was computed: as the mean of the last 5 % of the steps, or from
    the last step that logged a loss."""
    last, known, loss = series.step[-1], series.step[series.losses > 0][-1], final_loss(series)
    if np.isnan(loss):
        return f"no finite loss after step {known:,.0f} of {last:,.0f}"
    if known > last - 0.05 * (last - series.step[0]):
        return f"{loss:#.3g}: mean of the last 5 % of {last:,.0f} steps"
    return f"{loss:#.3g}: the last loss, at step {known:,.0f} of {last:,.0f}"


def _mark_events(axes: Axes, series: Series, events: Path) -> None:
    """Draws a vertical line at each step where a process died or the run was resumed."""
    notices = [notice for notice in read_records(events, Notice) if notice.kind in MARKS]
    for kind, (colour, marker, label) in MARKS.items():
        steps = [np.interp(one.time_s, series.time_s, series.step) for one in notices if one.kind == kind]
        if steps:
            at = axes.get_xaxis_transform()
            axes.vlines(steps, 0, 1, transform=at, color=colour, linewidth=0.8, alpha=0.6)
            axes.plot(steps, [0.98] * len(steps), marker, transform=at, color=colour, markersize=7, label=label)


def _draw_shares(axes: Axes, series: Series) -> None:
    times = np.array([getattr(series, f"{name}_s") for name in SHARES])
    total = np.where(times.sum(0), times.sum(0), 1.0)
    axes.stackplot(series.step, *map(smoothed, 100 * times / total), colors=list(SHARES.values()), linewidth=0)
    axes.set_ylim(0, 100)
    axes.set_yticks([0, 100])
    axes.set_ylabel("% of time", color=INK, fontsize=9)
    labels = [f"{name} {100 * part:.0f} %" for name, part in zip(SHARES, times.sum(1) / total.sum(), strict=True)]
    axes.legend(
        axes.collections, labels, ncols=3, frameon=False, fontsize=8, labelcolor=INK,
        loc="lower left", bbox_to_anchor=(0.0, 1.0), borderaxespad=0.1, handlelength=1.0,
    )  # fmt: skip
