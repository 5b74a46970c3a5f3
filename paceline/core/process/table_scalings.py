"""Saves the feature scaling of tables (``Table.fit``: means, deviations, categories) with the model's weights.

So new data for a saved model is scaled with the statistics of the training data, not with its own.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from paceline.errors import UsageError

SavedScaling = dict[str, list[Any]]  # column -> mean and deviation, or categories
Scalings = dict[str, list[SavedScaling]]  # table's name, or "" -> the scalings that calls of ``Table.fit`` returned
T = TypeVar("T", bound=SavedScaling)

made: Scalings = {}  # feature scalings that ``Table.fit`` has returned in this process
saved: Scalings = {}  # feature scalings saved with the initial weights
_name = ""


def take_up(scalings: Mapping[str, list[SavedScaling]]) -> None:
    """Sets the scalings that were saved with the initial weights. Raises UsageError if ``Table.fit`` has already
    computed different scalings."""
    if scalings and any(one not in scalings.get("", []) for one in made.get("", [])):
        raise UsageError(
            "the script called table.fit before paceline.init",
            why="the run begins with saved weights, which need the feature scaling that was saved with them",
            fix="call paceline.init() first",
        )
    saved.clear()
    saved.update(scalings)


def keep(columns: Sequence[str], find: Callable[[], T]) -> SavedScaling | T:
    """Returns the saved scaling of these columns. If none is saved, computes a scaling with ``find``."""
    there, mine = saved.get(_name, []), made.setdefault(_name, [])
    alike = [one for one in there if list(one) == list(columns)]
    if there and not alike:
        what = f"the saved model has no scaling for {', '.join(columns)}, so a new scaling is computed"
        warnings.warn(what, stacklevel=4)  # shows the script's line that calls Table.fit
    before = sum(list(one) == list(columns) for one in mine)
    found = alike[min(before, len(alike) - 1)] if alike else find()
    mine.append(found)
    return found


@contextmanager
def of_columns(name: str, scalings: Sequence[SavedScaling] | None) -> Iterator[list[SavedScaling]]:
    """Yields a list to which ``Table.fit`` adds its feature scalings within the ``with`` block. ``name``: the table's
    name. ``scalings``: if given, ``Table.fit`` returns these saved scalings instead of new ones."""
    global _name
    if scalings is not None:
        saved[name] = list(scalings)
    _name, made[name] = name, []
    try:
        yield made[name]
    finally:
        _name = ""
