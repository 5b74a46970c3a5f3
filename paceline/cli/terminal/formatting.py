"""Formats durations, sizes, counts, losses and paths for messages."""

from __future__ import annotations

import math
import os
from pathlib import Path


def format_duration(seconds: float) -> str:
    """Formats a duration: ``4.2 s``, ``0:58``, ``12:03``, ``3:12:03``."""
    if not math.isfinite(seconds):
        return "-"
    if seconds < 10:
        return f"{max(seconds, 0.0):.1f} s"
    return format_duration_as_h_mm_ss(seconds)


def format_duration_as_h_mm_ss(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def format_logged_value(value: float | None) -> str:
    """Formats a value from ``run.log``: a whole number without decimals, any other number with three digits."""
    is_integer = value is not None and float(value).is_integer() and abs(value) < 1e7
    return f"{value:,.0f}" if is_integer else format_loss(value)


def format_loss(value: float | None) -> str:
    """Formats a number with three significant digits: ``1.98``, ``0.0312``, ``3.10e-06``."""
    if value is None:
        return "-"
    if math.isfinite(value) and abs(value) >= 999.5:
        return f"{value:,.0f}" if abs(value) < 1e7 else f"{value:.2e}"
    if value != 0 and abs(value) < 1e-4:
        return f"{value:.2e}"
    return f"{value:#.3g}".removesuffix(".")


def format_rate(per_s: float) -> str:
    """Formats a speed with three significant digits: ``3,900``, ``27.4``."""
    if not math.isfinite(per_s) or per_s <= 0:
        return "-"
    if per_s < 100:
        return f"{per_s:.3g}"
    return f"{round(per_s, 2 - math.floor(math.log10(per_s))):,.0f}"


def format_bytes(num_bytes: int) -> str:
    """Formats a number of bytes: ``13.2 MB``."""
    return _format_with_scaled_unit(num_bytes, ["B", "kB", "MB", "GB", "TB"])


def format_energy(joules: float) -> str:
    """Formats an energy: ``41.2 kJ``."""
    return _format_with_scaled_unit(joules, ["J", "kJ", "MJ", "GJ"])


def format_abbreviated_count(value: int) -> str:
    """Formats a large number: ``1.6 M``."""
    return _format_with_scaled_unit(value, ["", "k", "M", "B"]).rstrip()


def _format_with_scaled_unit(value: float, units: list[str]) -> str:
    while value >= 999.5 and len(units) > 1:
        value = value / 1000
        units = units[1:]
    return f"{value:.3g} {units[0]}"


def format_percent(fraction: float) -> str:
    """Formats a fraction from 0 to 1: ``12 %``, ``<1 %``."""
    if 0 < fraction < 0.005:
        return "<1 %"
    return f"{100 * fraction:.0f} %"


def count_with_plural_noun(count: int, noun: str, suffix: str = "s") -> str:
    return f"{count:,} {noun}" + ("" if count == 1 else suffix)


def format_path_relative_to_cwd(path: Path) -> str:
    """Returns a path for messages: relative if it is inside the current directory, else absolute."""
    absolute = Path(os.path.abspath(path))
    return str(absolute.relative_to(Path.cwd()) if absolute.is_relative_to(Path.cwd()) else absolute)
