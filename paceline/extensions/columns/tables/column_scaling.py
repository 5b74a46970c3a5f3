"""Converts a table's columns to model inputs: standardizes numbers and one-hot encodes categories. This *scaling* is
saved with the model's weights, so that later tables are converted in the same way."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Sequence
from os import PathLike
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from paceline.core.checkpoint import safetensors
from paceline.core.checkpoint.saved_scalings import read_scalings
from paceline.core.process import table_scalings
from paceline.errors import ConfigError


class ColumnSource(Protocol):
    """The part of ``Table`` that a scaling reads."""

    names: list[str]

    def __len__(self) -> int: ...

    def floats(self, name: str) -> NDArray[np.float64]: ...

    def texts(self, name: str, *, known: Collection[str] = ()) -> tuple[list[str], NDArray[np.int64]]: ...


class Scaling(dict[str, list[Any]]):
    """Converts columns of a table to model inputs: ``inputs = scaling(table)``. ``Table.fit`` creates a scaling.

    A dictionary by column name. A column of numbers has [mean, standard deviation, whether an extra input marks missing
    values]; any other column has its list of categories. The scaling is saved with the weights, in checkpoints and by
    ``--save-weights``. A run that begins with saved weights uses their scaling. A script can also save the scaling as
    JSON.
    """

    @classmethod
    def load(cls, path: str | PathLike[str], *names: str) -> Scaling:
        """Reads the scaling from a weights file that ``paceline run --save-weights`` has saved, for scripts that use
        the weights outside a run. If the file has several scalings, ``names`` selects the one with these columns.
        Raises ConfigError."""
        try:
            there = [one for scalings in read_scalings(Path(path)).values() for one in scalings]
        except (OSError, safetensors.InvalidFileError) as error:
            raise ConfigError(f"{path} cannot be read: {error}") from None
        found = [one for one in there if set(names) <= set(one)]
        if len(found) != 1:
            raise ConfigError(
                f"{path} has {len(found) or 'no'} scalings{' of ' if names else ''}{', '.join(names)}",
                why="; ".join(", ".join(one) for one in there),
                fix=f"paceline.Scaling.load({str(path)!r}, {next(iter(found[0]))!r})" if found else "",
            )
        return cls(found[0])

    def __call__(self, table: ColumnSource) -> NDArray[np.float32]:
        """Returns the model inputs as float32 [rows, inputs]: standardized numbers, one-hot categories, then 0/1 flags
        for missing numbers.

        A missing number becomes 0, the mean. Warns of categories and missing values that ``fit`` had not seen.
        """
        inputs: list[NDArray[Any]] = []
        absent: list[NDArray[Any]] = []
        for name, how in self.items():
            if not how or isinstance(how[0], str):
                places = self.places(table, name)
                inputs += [places == place for place in range(1, len(how) + 1)]
                continue
            mean, deviation, tells_missing = how
            values = table.floats(name)
            missing = ~np.isfinite(values)
            inputs.append(np.where(missing, 0, (values - mean) / deviation))
            if tells_missing:
                absent.append(missing)
            elif missing.any():
                warnings.warn(f"{missing.sum():,} values of {name!r} are missing, none was at fit()", stacklevel=2)
        return np.stack([*inputs, *absent], axis=1).astype(np.float32)

    def places(self, table: ColumnSource, name: str) -> NDArray[np.int64]:
        """Returns each row's category index in column ``name``, for ``nn.Embedding``. Known categories count from 1; a
        missing or unknown category is 0."""
        known = {text: place for place, text in enumerate(self[name], 1)}
        texts, places = table.texts(name, known=known)
        new = [text for text in texts if text not in known]
        if new:
            warnings.warn(f"column {name!r} has {len(new):,} categories that fit() had not: {new[0]!r}", stacklevel=2)
        return np.array([*(known.get(text, 0) for text in texts), 0])[places]


def fit(
    table: ColumnSource, names: Sequence[str], categories: Sequence[str], rows: NDArray[np.bool_] | None
) -> Scaling:
    """Returns the normalization of the columns: the one saved with the run's initial weights, if there is one.
    Otherwise computes it from the rows where ``rows`` is True."""
    chosen = np.ones(len(table), bool) if rows is None else np.asarray(rows)
    if chosen.dtype != bool or chosen.shape != (len(table),):
        raise ConfigError(f"fit is no mask of the table's {len(table):,} rows", fix="give a boolean for each row")
    if not names and not categories:
        raise ConfigError("no column is named", fix=f"name one, such as {table.names[0]!r}")
    return Scaling(table_scalings.keep([*names, *categories], lambda: _find(table, names, categories, chosen)))


def _find(table: ColumnSource, names: Sequence[str], categories: Sequence[str], chosen: NDArray[np.bool_]) -> Scaling:
    scaling = Scaling()
    for name in names:
        values = table.floats(name)
        is_known = np.isfinite(values)
        seen = values[chosen & is_known]
        if not len(seen):
            warnings.warn(f"column {name!r} has no values in the fitted rows: all its inputs are 0", stacklevel=6)
        mean, deviation = (float(seen.mean()), float(seen.std())) if len(seen) else (0.0, 1.0)
        scaling[name] = [mean, deviation or 1.0, bool(not is_known.all())]
    for name in categories:
        texts, places = table.texts(name)
        scaling[name] = sorted({texts[place] for place in np.unique(places[chosen]).tolist() if place >= 0})
    return scaling
