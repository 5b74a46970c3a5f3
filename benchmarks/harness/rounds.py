"""Summarizes the rounds of a measurement: ratios within a round, and their spread."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from statistics import median, quantiles
from typing import Any


@dataclass(frozen=True)
class Spread:
    """What was measured in each round, in one number, its lower quartile, and its range."""

    median: float
    lower_quartile: float
    min: float
    max: float


def spread(values: list[float]) -> Spread:
    lower = quantiles(values, n=4, method="inclusive")[0] if len(values) > 1 else values[0]
    return Spread(*(round(number, 4) for number in (median(values), lower, min(values), max(values))))


def comparison_lines(rows: Mapping[str, Any], way: str, bases: Iterable[str]) -> list[str]:
    """Returns a line with the speed of ``way`` as a multiple of each base, if both were measured."""
    lines = []
    for base in (base for base in bases if {way, base} <= rows.keys()):
        times = spread(ratios(rows[way].samples_per_s, rows[base].samples_per_s))
        lines.append(f"{way} is {times.median:.2f} times as fast as {base} ({times.min:.2f} to {times.max:.2f})")
    return lines


def ratios(rates: list[float], bases: list[float]) -> list[float]:
    """The ratios within each round."""
    return [rate / base for rate, base in zip(rates, bases, strict=True)]
