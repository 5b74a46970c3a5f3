"""Types for the commands' ``argparse`` options."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable


def names(known: Iterable[str]) -> Callable[[str], list[str]]:
    """What reads an option that is some of the known names, with commas between them."""

    def read(text: str) -> list[str]:
        chosen = [name.strip() for name in text.split(",")]
        unknown = [name for name in chosen if name not in known]
        if unknown:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is none of {', '.join(known)}")
        return list(dict.fromkeys(chosen))

    return read


def positive(kind: type[int] | type[float]) -> Callable[[str], float]:
    """What reads an option that is a number above 0."""

    def read(text: str) -> float:
        value = kind(text)
        if not 0 < value < 10_000:
            raise argparse.ArgumentTypeError(f"{text} must be above 0 and below 10,000")
        return value

    read.__name__ = kind.__name__  # what argparse calls it when kind() refuses
    return read


def rates(text: str) -> list[float]:
    """Returns bits a second."""
    values = []
    for rate in text.split(","):
        if not (match := re.fullmatch(r"([\d.]+)([kmg]?)bit", rate)) or not float(match[1]):
            raise argparse.ArgumentTypeError(f"{rate!r} is not a rate such as 20mbit")
        values.append(float(match[1]) * {"": 1, "k": 1e3, "m": 1e6, "g": 1e9}[match[2]])
    return values
