"""Reads modules without running their code.

A lazy module imports a package when ``getattr`` misses. That of ``importlib.util.LazyLoader`` does so even for ``vars``
and ``isinstance``.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any

_dict_descriptor = vars(ModuleType)["__dict__"]


def module_globals(module: object) -> dict[str, Any]:
    """Returns the module's ``__dict__``; an empty dict for None, or another object that ``sys.modules`` may hold."""
    variables: dict[str, Any] = _dict_descriptor.__get__(module) if issubclass(type(module), ModuleType) else {}
    return variables
