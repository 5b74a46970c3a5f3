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

_DYNAMO_MODULE = "torch._dynamo"
# Torch versions with which the placeholder is tested; other versions import the real module.
_TESTED_TORCH_VERSION = "2.13."


def defer_dynamo_import() -> None:
    """Registers a placeholder as ``torch._dynamo``, unless the real module is imported already."""
    import torch

    if _DYNAMO_MODULE not in sys.modules and torch.__version__.startswith(_TESTED_TORCH_VERSION):
        spec = importlib.util.find_spec(_DYNAMO_MODULE)
        if spec is not None:
            placeholder = _DynamoPlaceholder(spec)
            sys.modules[_DYNAMO_MODULE] = placeholder
            sys.meta_path.insert(0, _SubmoduleImportHook(placeholder))


def is_dynamo_imported() -> bool:
    """True if the real ``torch._dynamo`` is imported, as it is once something is compiled."""
    return not isinstance(sys.modules.get(_DYNAMO_MODULE), _DynamoPlaceholder | None)


class _DynamoPlaceholder(ModuleType):
    def __init__(self, spec: ModuleSpec) -> None:
        super().__init__(_DYNAMO_MODULE)
        self.__spec__ = spec
        self.__file__ = spec.origin
        self.__path__ = spec.submodule_search_locations or []
        self._functions_to_disable_later: list[tuple[Callable[..., Any], bool]] = []
        self._import_lock = threading.RLock()

    def graph_break(self, msg: str = "") -> None:
        """Does nothing until the real ``torch._dynamo`` is imported, since no code is compiled before."""
        real = sys.modules[_DYNAMO_MODULE]
        if real is not self:
            real.graph_break(msg)

    def disable(self, fn: Any = None, recursive: bool = True, **options: Any) -> Any:
        """Returns ``fn`` unchanged. The real module, once it is imported, will not compile ``fn``."""
        if fn is None or options != {"wrapping": False} or sys.modules[_DYNAMO_MODULE] is not self:
            return self.import_real_module().disable(fn, recursive, **options)
        self._functions_to_disable_later.append((fn, recursive))
        return fn

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.import_real_module(), name)

    def import_real_module(self) -> Any:
        """Replaces this placeholder by the real ``torch._dynamo``, and returns the real module."""
        with self._import_lock:
            if sys.modules[_DYNAMO_MODULE] is self:
                del sys.modules[_DYNAMO_MODULE]
                sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, _SubmoduleImportHook)]
                real = importlib.import_module(_DYNAMO_MODULE)
                for function, recursive in self._functions_to_disable_later:
                    vars(function)["__dynamo_disable"] = real.disable(function, recursive, wrapping=False)
            return sys.modules[_DYNAMO_MODULE]


class _SubmoduleImportHook(MetaPathFinder, Loader):
    """An import hook: imports the real ``torch._dynamo`` as soon as any of its submodules is imported."""

    def __init__(self, placeholder: _DynamoPlaceholder) -> None:
        self._placeholder = placeholder
        self._original_specs: dict[str, ModuleSpec | None] = {}  # submodule -> its own spec, put back after the import

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(f"{_DYNAMO_MODULE}."):
            return None
        self._placeholder.import_real_module()
        if name not in sys.modules:
            return None
        self._original_specs[name] = sys.modules[name].__spec__
        vars(sys.modules[name])["__spec__"] = None  # otherwise Python would load the module again
        return ModuleSpec(name, self)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return sys.modules[spec.name]

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__spec__"] = self._original_specs.pop(module.__name__)
