"""Lets a library be patched when the script imports it, so that paceline need not import it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from paceline.core.patches import patch_list


def call_after_import(callbacks: Mapping[str, Callable[[Any], None]]) -> None:
    """Calls each callback with the module of its name: at once if that is imported, else right after its import."""
    pending = dict(callbacks)
    for name in pending.keys() & sys.modules.keys():
        pending.pop(name)(sys.modules[name])
    patch_list.LIBRARY_IMPORTS.register("meta_path.insert", 0, _AfterImportFinder(pending))


class _AfterImportFinder(MetaPathFinder):
    def __init__(self, callbacks: dict[str, Callable[[Any], None]]) -> None:
        self._callbacks = callbacks
        self._is_searching = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._callbacks or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_adapt(module: ModuleType) -> None:
                execute(module)
                self._callbacks[name](module)

            spec.loader.exec_module = execute_and_adapt  # type: ignore[method-assign]
        return spec
