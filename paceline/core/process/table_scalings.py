"""Saves the feature scaling of tables (``Table.fit``: means, deviations, categories) with the model's weights.

A saved model can then scale new data with the statistics of the training data, not those of the new data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from paceline.errors import UsageError

SavedScaling = dict[str, list[Any]]  # column -> mean and deviation, or categories
# table's name, or "" -> the scalings that calls of ``Table.fit`` returned.
ScalingsByTable = dict[str, list[SavedScaling]]

fitted_scalings: ScalingsByTable = {}  # feature scalings that ``Table.fit`` has returned in this process
saved_scalings: ScalingsByTable = {}  # feature scalings saved with the initial weights
_current_table_name = ""


def set_saved_scalings(scalings: Mapping[str, list[SavedScaling]]) -> None:
    """Sets the scalings that were saved with the initial weights. Raises UsageError if ``Table.fit`` has already
    computed different scalings."""
    if scalings and any(scaling not in scalings.get("", []) for scaling in fitted_scalings.get("", [])):
        raise UsageError(
            "the script called table.fit before paceline.init",
            why="the run begins with saved weights, which need the feature scaling that was saved with them",
            fix="call paceline.init() first",
        )
    saved_scalings.clear()
    saved_scalings.update(scalings)


def load_or_fit_scaling[T: SavedScaling](columns: Sequence[str], fit: Callable[[], T]) -> SavedScaling | T:
    """Returns the saved scaling of these columns. If none is saved, computes a scaling with ``fit``. Raises
    UsageError if the saved model has some of these columns in another list, which the script has not asked for."""
    saved = saved_scalings.get(_current_table_name, [])
    fitted = fitted_scalings.setdefault(_current_table_name, [])
    matching = [scaling for scaling in saved if list(scaling) == list(columns)]
    unused = (scaling for scaling in saved if not any(list(scaling) == list(each) for each in fitted))
    if not matching and (other := next((each for each in unused if not each.keys().isdisjoint(columns)), None)):
        raise UsageError(
            f"the script scales the columns {', '.join(columns)}, but the saved model has {', '.join(other)}",
            why="the model's inputs would differ from those that it was trained on",
            fix="name the saved columns in that order, and further ones in a second call of fit",
        )
    num_earlier_fits = sum(list(scaling) == list(columns) for scaling in fitted)
    result = matching[min(num_earlier_fits, len(matching) - 1)] if matching else fit()
    fitted.append(result)
    return result


@contextmanager
def record_table_scalings(name: str, scalings: Sequence[SavedScaling] | None) -> Iterator[list[SavedScaling]]:
    """Yields a list to which ``Table.fit`` adds its feature scalings within the ``with`` block. ``name``: the table's
    name. ``scalings``: if given, ``Table.fit`` returns these saved scalings instead of new ones."""
    global _current_table_name
    if scalings is not None:
        saved_scalings[name] = list(scalings)
    _current_table_name = name
    fitted_scalings[name] = []
    try:
        yield fitted_scalings[name]
    finally:
        _current_table_name = ""
