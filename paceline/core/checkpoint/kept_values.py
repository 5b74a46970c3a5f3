"""Holds the named values that a script passes to ``run.keep``, such as ``best=0.0``, which survive a restart."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from paceline.core.params.packing import pack


class Values(SimpleNamespace):
    """What ``run.keep(best=0.0)`` returns: an object with an attribute for each name, such as ``kept.best``."""


class KeptValues:
    """All named values that a script has passed to ``run.keep``. If a name is passed again, as in each fold of a
    cross-validation, the newest value is saved.
    """

    def __init__(self) -> None:
        self._owners: dict[str, Values] = {}
        self._initial: dict[str, Any] = {}

    def add(self, values: Values) -> None:
        """Registers the named values of one ``run.keep`` call. Raises ConfigError if a checkpoint cannot hold one."""
        pack(vars(values), {}, "run.keep")
        self._owners |= dict.fromkeys(vars(values), values)
        self._initial |= vars(values)

    def state(self) -> dict[str, Any]:
        return {name: getattr(owner, name) for name, owner in self._owners.items() if hasattr(owner, name)}

    def is_unchanged(self, name: str) -> bool:
        """True if the kept number or string ``name`` still has the initial value that the script gave to
        ``run.keep``.
        """
        return name in self._owners and (getattr(self._owners[name], name, None) == self._initial[name]) is True

    def load(self, state: dict[str, Any]) -> None:
        """Restores the kept values from ``state``. Ignores names that the script no longer passes to ``run.keep``."""
        for name in self._owners.keys() & state.keys():
            setattr(self._owners[name], name, state[name])

    def __iter__(self) -> Iterator[Values]:
        return iter(self._owners.values())
