"""Imports torch's compiler only when something is compiled.

Creating and stepping a torch optimizer imports ``torch._dynamo``. Its 830 modules take as long to import as torch
itself, a third of a run's startup time. Optimizers only use the module to mark code that must not be compiled. A small
placeholder module accepts these marks, and imports the real module for any other use.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import threading
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_NAME = "torch._dynamo"
_TESTED = "2.13."  # torch versions with which the placeholder is tested; other versions import the real module


def put_off() -> None:
    """Registers a placeholder as ``torch._dynamo``, unless the real module is imported already."""
    import torch

    if _NAME not in sys.modules and torch.__version__.startswith(_TESTED):
        spec = importlib.util.find_spec(_NAME)
        if spec is not None:
            stand_in = _StandIn(spec)
            sys.modules[_NAME] = stand_in
            sys.meta_path.insert(0, _Parts(stand_in))


def is_imported() -> bool:
    """True if the real ``torch._dynamo`` is imported, as it is once something is compiled."""
    return not isinstance(sys.modules.get(_NAME), _StandIn | None)


class _StandIn(ModuleType):
    def __init__(self, spec: ModuleSpec) -> None:
        super().__init__(_NAME)
        self.__spec__, self.__file__ = spec, spec.origin
        self.__path__ = spec.submodule_search_locations or []
        self._marked: list[tuple[Callable[..., Any], bool]] = []
        self._loading = threading.RLock()

    def graph_break(self, msg: str = "") -> None:
        """Does nothing until the real ``torch._dynamo`` is imported, since no code is compiled before."""
        real = sys.modules[_NAME]
        if real is not self:
            real.graph_break(msg)

    def disable(self, fn: Any = None, recursive: bool = True, **options: Any) -> Any:
        """Returns ``fn`` unchanged. The real module, once it is imported, will not compile ``fn``."""
        if fn is None or options != {"wrapping": False} or sys.modules[_NAME] is not self:
            return self.give_way().disable(fn, recursive, **options)
        self._marked.append((fn, recursive))
        return fn

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.give_way(), name)

    def give_way(self) -> Any:
        """Replaces this placeholder by the real ``torch._dynamo``, and returns the real module."""
        with self._loading:
            if sys.modules[_NAME] is self:
                del sys.modules[_NAME]
                sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, _Parts)]
                real = importlib.import_module(_NAME)
                for function, recursive in self._marked:
                    vars(function)["__dynamo_disable"] = real.disable(function, recursive, wrapping=False)
            return sys.modules[_NAME]


class _Parts(MetaPathFinder, Loader):
    """An import hook: imports the real ``torch._dynamo`` as soon as any of its submodules is imported."""

    def __init__(self, stand_in: _StandIn) -> None:
        self._stand_in = stand_in
        self._specs: dict[str, ModuleSpec | None] = {}  # submodule -> its own spec, put back after the import

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(f"{_NAME}."):
            return None
        self._stand_in.give_way()
        if name not in sys.modules:
            return None
        self._specs[name] = sys.modules[name].__spec__
        vars(sys.modules[name])["__spec__"] = None  # otherwise Python would load the module again
        return ModuleSpec(name, self)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return sys.modules[spec.name]

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__spec__"] = self._specs.pop(module.__name__)
