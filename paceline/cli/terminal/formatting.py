"""Formats durations, sizes, counts, losses and paths for messages."""

from __future__ import annotations

import math
import os
from pathlib import Path


def duration(seconds: float) -> str:
    """Formats a duration: ``4.2 s``, ``0:58``, ``12:03``, ``3:12:03``."""
    if not math.isfinite(seconds):
        return "-"
    if seconds < 10:
        return f"{max(seconds, 0.0):.1f} s"
    return clock(seconds)


def clock(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def number(value: float | None) -> str:
    """Formats a value from ``run.log``: a whole number without decimals, any other number with three digits."""
    is_whole = value is not None and float(value).is_integer() and abs(value) < 1e7
    return f"{value:,.0f}" if is_whole else loss(value)


def loss(value: float | None) -> str:
    """Formats a number with three significant digits: ``1.98``, ``0.0312``, ``3.10e-06``."""
    if value is None:
        return "-"
    if math.isfinite(value) and abs(value) >= 999.5:
        return f"{value:,.0f}" if abs(value) < 1e7 else f"{value:.2e}"
    if value != 0 and abs(value) < 1e-4:
        return f"{value:.2e}"
    return f"{value:#.3g}".removesuffix(".")


def rate(per_s: float) -> str:
    """Formats a speed with three significant digits: ``3,900``, ``27.4``."""
    if not math.isfinite(per_s) or per_s <= 0:
        return "-"
    if per_s < 100:
        return f"{per_s:.3g}"
    return f"{round(per_s, 2 - math.floor(math.log10(per_s))):,.0f}"


def size(count_bytes: int) -> str:
    """Formats a number of bytes: ``13.2 MB``."""
    return _scaled(count_bytes, ["B", "kB", "MB", "GB", "TB"])


def energy(joules: float) -> str:
    """Formats an energy: ``41.2 kJ``."""
    return _scaled(joules, ["J", "kJ", "MJ", "GJ"])


def count(value: int) -> str:
    """Formats a large number: ``1.6 M``."""
    return _scaled(value, ["", "k", "M", "B"]).rstrip()


def _scaled(value: float, units: list[str]) -> str:
    while value >= 999.5 and len(units) > 1:
        value, units = value / 1000, units[1:]
    return f"{value:.3g} {units[0]}"


def percent(share: float) -> str:
    """Formats a fraction from 0 to 1: ``12 %``, ``<1 %``."""
    if 0 < share < 0.005:
        return "<1 %"
    return f"{100 * share:.0f} %"


def plural(number: int, noun: str, ending: str = "s") -> str:
    return f"{number:,} {noun}" + ("" if number == 1 else ending)


def format_path(path: Path) -> str:
    """Returns a path for messages: relative if it is inside the current folder, else absolute."""
    absolute = Path(os.path.abspath(path))
    return str(absolute.relative_to(Path.cwd()) if absolute.is_relative_to(Path.cwd()) else absolute)
