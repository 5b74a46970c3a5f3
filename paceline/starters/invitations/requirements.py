"""Lists the packages that a run needs, and finds those that a joining machine lacks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from importlib import metadata
from importlib.util import find_spec


def find_requirements(modules: Iterable[str]) -> dict[str, str]:
    """Returns what pip must install for each module; "" for one that no installed distribution provides."""
    modules = set(modules) - {"paceline"}
    distributions = metadata.packages_distributions() if modules else {}
    return {
        module: " ".join(_pin(name) for name in sorted(set(distributions.get(module, ()))))
        for module in sorted(modules)
    }


def _pin(distribution: str) -> str:
    return f"{distribution}=={metadata.version(distribution).partition('+')[0]}"  # an index has no local versions


def select_missing(requirement_by_module: Mapping[str, str]) -> dict[str, str]:
    """Imports nothing."""
    return {
        module: requirement
        for module, requirement in requirement_by_module.items()
        if module.isidentifier() and find_spec(module) is None
    }
