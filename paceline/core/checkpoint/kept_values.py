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
    cross-validation, the latest value is saved.
    """

    def __init__(self) -> None:
        self._namespace_by_name: dict[str, Values] = {}
        self._initial_values: dict[str, Any] = {}

    def add(self, values: Values) -> None:
        """Registers the named values of one ``run.keep`` call. Raises ConfigError if a checkpoint cannot hold one."""
        pack(vars(values), {}, "run.keep")
        self._namespace_by_name |= dict.fromkeys(vars(values), values)
        self._initial_values |= vars(values)

    def state_dict(self) -> dict[str, Any]:
        return {
            name: getattr(namespace, name)
            for name, namespace in self._namespace_by_name.items()
            if hasattr(namespace, name)
        }

    def has_initial_value(self, name: str) -> bool:
        """True if the kept number or string ``name`` still has the initial value that the script gave to
        ``run.keep``.
        """
        return (
            name in self._namespace_by_name
            and (getattr(self._namespace_by_name[name], name, None) == self._initial_values[name]) is True
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the kept values from ``state``. Ignores names that the script no longer passes to ``run.keep``."""
        for name in self._namespace_by_name.keys() & state.keys():
            setattr(self._namespace_by_name[name], name, state[name])

    def __iter__(self) -> Iterator[Values]:
        return iter(self._namespace_by_name.values())
