"""``Columns``: a module that looks up rows of a data table by key, and passes their features through a sub-model."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor, nn

from paceline.core.process.table_scalings import SavedScaling
from paceline.errors import ConfigError
from paceline.extensions.columns.key_join import FoundRows, KeyIndex, Keys

OPEN, PSI = "open", "psi"


class Columns(nn.Module):
    """Looks up rows of a table, and passes their features through the sub-model ``net``.

    ``keys``: the columns that identify a row, such as ``(airport, hour)``. ``features``: a tensor or array whose first
    dimension is the rows. Both may be data frames of pandas or polars. ``match``: ``open`` compares keys in the clear;
    ``psi`` uses private set intersection, for tables of two data owners. For keys that the table does not have, the
    output is a learned vector, ``unknown``.
    """

    def __init__(self, *, keys: Any, features: Any, net: nn.Module, match: str = OPEN) -> None:
        """Raises ConfigError if two rows have the same key, if ``keys`` and ``features`` differ in length, or if
        ``net`` cannot take the features as input."""
        super().__init__()
        if match not in (OPEN, PSI):
            raise ConfigError(f"match is {match!r}; it must be {OPEN!r} or {PSI!r}", fix=f"match={OPEN!r}")
        weights = [p for p in net.parameters() if p.is_floating_point()]
        values = torch.as_tensor(_numbers(features) if hasattr(features, "columns") else features)
        if values.is_floating_point() and weights:
            values = values.to(weights[0].dtype)
        its = Keys.of(keys)
        if values.dim() == 0 or len(values) != len(its):
            there = "one number" if values.dim() == 0 else f"{len(values)} rows"
            raise ConfigError(f"the table has {len(its)} keys, and its features have {there}")
        if not len(its):
            raise ConfigError("the table has no rows")
        self.match = match
        self.tell = say
        self.scalings: list[SavedScaling] = []  # how the columns of ``features`` were scaled
        self._table = _Table(its, KeyIndex(its, "the table"), values)
        self.net = net
        self.unknown = nn.Parameter(torch.zeros_like(_example(net, values)))

    def rows(self, *keys: Any) -> Tensor:
        """Returns the row number of each key, -1 if the table does not have the key. Prints missing keys."""
        found = self.find(Keys.of(list(keys)))
        if found.told:
            self.tell(found.told)
        return torch.from_numpy(found.rows)

    def named(self, name: str) -> Columns:
        self._table.index.name = name
        return self

    def find(self, keys: Keys) -> FoundRows:
        return self._table.index.find(keys)

    @property
    def keys(self) -> Keys:
        return self._table.keys

    def forward(self, rows: Tensor) -> Tensor:
        used, places = torch.unique(rows, return_inverse=True)
        if len(used) and int(used[-1]) >= len(self._table.features):
            raise IndexError(f"row {int(used[-1])} was asked for; the table has {len(self._table.features)}")
        values = self._table.features[used.clamp(min=0).cpu()].to(self.unknown.device)
        is_there = (used >= 0).view(-1, *[1] * self.unknown.dim())
        activations: Tensor = torch.where(is_there, self.net(values), self.unknown)
        return activations.index_select(0, places)  # up to 3 times faster in backward than ``activations[places]``


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


class _Table:
    """The table's data. All copies of the module share the data, and no ``state_dict`` contains it."""

    def __init__(self, keys: Keys, index: KeyIndex, features: Tensor) -> None:
        self.keys, self.index, self.features = keys, index, features

    def __deepcopy__(self, memo: dict[int, Any]) -> _Table:
        return self


def _numbers(frame: Any) -> Any:
    """Converts a data frame to a float32 array. Raises ConfigError if a value is missing or not a number."""
    try:
        values = frame.to_numpy().astype("float32")
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"the features have a value that is not a number: {error}",
            fix="paceline.Table(frame).fit(NUMBERS, categories=[...]) converts texts and missing values",
        ) from None
    if (missing := values != values).any():
        name = list(frame.columns)[int(missing.any(axis=0).argmax())]
        raise ConfigError(
            f"column {name!r} of the features has missing values",
            fix=f"features=paceline.Table(frame).numbers({name!r}, ...)",
        )
    return values


def _example(net: nn.Module, features: Tensor) -> Tensor:
    modes = {module: module.training for module in net.modules()}
    net.eval()
    try:
        with torch.no_grad():
            found = net(features[:1])
    except (RuntimeError, TypeError, IndexError) as error:
        what = f"the net cannot take the table's rows: {str(error).splitlines()[0]}"
        raise ConfigError(what, why=f"a row has shape {list(features.shape[1:])} and type {features.dtype}") from None
    finally:
        for module, mode in modes.items():
            module.training = mode
    if not isinstance(found, Tensor) or len(found) != 1:
        raise ConfigError("the net must return a tensor whose first dimension is the rows")
    return found[0]
