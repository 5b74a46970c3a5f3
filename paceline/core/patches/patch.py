"""Monkey-patches other libraries. All of paceline's patches go through this file.

``patch_list.py`` declares each ``Patch``. The file that needs a patch installs it, with its own replacement.

A library's version may lack a target. A missing public name is skipped, since no script can call it. A missing private
name is an error: the library probably still does that work, under a name that paceline does not know.
"""

from __future__ import annotations

import ctypes
import gc
import itertools
import os
import platform
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial, update_wrapper
from pkgutil import resolve_name
from types import BuiltinFunctionType, CellType, FrameType, FunctionType
from typing import Any, ClassVar

from paceline.errors import HostError
from paceline.system.loaded_modules import module_globals

_INHERITED = object()  # placeholder for the original value if a class inherits the patched attribute
_IMMUTABLE_TYPE_FLAG = 1 << 8  # ``Py_TPFLAGS_IMMUTABLETYPE``


class Patch:
    """A monkey patch of another library. ``targets`` have the form ``module:attribute``, as in
    ``torch.nn:Module.train``.

    The ``name`` argument of each method is a target's last part, such as ``train``. Targets with the same name get the
    same replacement. ``optional``: private targets that paceline does not need in a version that lacks them.
    """

    all: ClassVar[list[Patch]] = []  # in the order of their declaration

    def __init__(self, *targets: str, when: str, why: str, optional: tuple[str, ...] = ()) -> None:
        self.targets = (*targets, *optional)
        self.required = frozenset(filter(is_private, targets))
        self.when = when
        self.why = why
        self.order = len(Patch.all)
        self._originals: dict[str, Any] = {}
        Patch.all.append(self)

    def current(self, name: str) -> Any:
        """Returns the value that a target has now."""
        return _resolve_required(self._find_targets(name)[0])

    def replace(self, name: str, replacement: object) -> None:
        """Sets a target to ``replacement``. If another patch changes the same function, use ``wrap``, which chains
        both."""
        for target in self._find_existing_targets(name):
            owner, attribute = resolve_target(target)
            assert not callable(replacement) or sum(target in patch.targets for patch in Patch.all) == 1, target
            self._originals.setdefault(target, vars(owner).get(attribute, _INHERITED))
            setattr(owner, attribute, replacement)

    def add(self, name: str, value: object) -> None:
        """Sets a target that the installed version lacks."""
        (target,) = self._find_targets(name)
        setattr(*resolve_target(target), value)

    def restore(self, name: str) -> None:
        """Undoes ``replace``."""
        for target in self._find_existing_targets(name):
            owner, attribute = resolve_target(target)
            if (original := self._originals.pop(target)) is _INHERITED:
                delattr(owner, attribute)
            else:
                setattr(owner, attribute, original)

    def replace_undecorated(self, name: str, replacement: Callable[..., Any]) -> None:
        """Replaces a function inside its ``no_grad`` decorator, so the patch also reaches scripts that have already
        imported the function."""
        for target in self._find_existing_targets(name):
            _decorated_function_cell(resolve_name(target)).cell_contents = replacement

    def wrap(self, name: str, wrapper: Callable[..., Any]) -> None:
        """Makes calls of a function go to ``wrapper(original, *args, **kwargs)``.

        A patch that is declared later wraps one that is declared earlier, regardless of installation order. Other
        libraries' wrappers stay in place. Installing a patch again replaces its wrapper.
        """
        with _lock:
            if not (targets := self._find_existing_targets(name)):
                return
            layers = _installed_layers(targets[0])
            if own := next((layer for layer in layers if layer.patch is self), None):
                own.wrapper = wrapper
                return
            position = sum(layer.patch.order < self.order for layer in layers)
            outer = layers[position] if position < len(layers) else None
            layer = _Layer(self, wrapper, outer.original if outer else resolve_name(targets[0]))
            layer.function = _make_patched_function(layer, targets[0])
            layers.insert(position, layer)
            _link(outer, targets, layer.function)

    def wrap_with_imports(self, name: str, wrapper: Callable[..., Any]) -> None:
        """Like ``wrap``, and also reaches the modules that have imported the function under its own name."""
        if not (targets := self._find_existing_targets(name)):
            return
        original = resolve_name(targets[0])
        self.wrap(name, wrapper)
        attribute = name.rpartition(".")[2]
        for module in list(sys.modules.values()):
            if module_globals(module).get(attribute) is original:
                module_globals(module)[attribute] = resolve_name(targets[0])

    def wrap_in_place(self, name: str, function: Any, wrapper: Callable[..., Any]) -> Callable[..., Any] | None:
        """Makes calls of a function go to ``wrapper(function, original, *args, **kwargs)``, also through references
        that exist already. The target is the decorator that has made the function; other decorators around it are
        skipped. Returns the changed function, or None if the target has not made it or its code does not fit."""
        decorated_code = self.current(name)(lambda: None).__code__

        def forward(*args: Any, _paceline_call: Any, **kwargs: Any) -> Any:
            nonlocal function  # the code must have as many free variables as the one it replaces: one in torch 2.14
            return _paceline_call(*args, **kwargs)

        if len(decorated_code.co_freevars) != len(forward.__code__.co_freevars):
            return None
        with _lock:
            while function is not None and getattr(function, "__code__", 0) not in (decorated_code, forward.__code__):
                function = getattr(function, "__wrapped__", None)
            if function is not None and function.__code__ == decorated_code:
                original = FunctionType(decorated_code, function.__globals__, closure=function.__closure__)
                function.__kwdefaults__ = {"_paceline_call": partial(wrapper, function, original)}
                function.__code__ = forward.__code__
        changed: Callable[..., Any] | None = function
        return changed

    def unwrap(self, name: str) -> None:
        """Undoes ``wrap``. If another library has since wrapped our wrapper, ours stays in place and only forwards
        calls."""
        with _lock:
            if not (targets := self._find_existing_targets(name)):
                return
            layers = _installed_layers(targets[0])
            for layer, outer in itertools.zip_longest(layers, layers[1:]):
                if layer.patch is self:
                    layer.wrapper = None
                    if layer.function is (outer.original if outer else resolve_name(targets[0])):
                        layers.remove(layer)
                        _link(outer, targets, layer.original)
                    return

    def unwrap_with_imports(self, names: Iterable[str], modules: Iterable[object]) -> None:
        """Like ``unwrap``, and also reaches those ``modules`` that have imported the functions, under any name."""
        layer_by_id = dict[int, _Layer]()
        for name in names:
            layers = _installed_layers(self._find_targets(name)[0])
            layer_by_id |= {id(each.function): each for each in layers if each.patch is self}
            self.unwrap(name)
        for variables in map(module_globals, modules):
            for name, value in list(variables.items()):
                if id(value) in layer_by_id:
                    variables[name] = layer_by_id[id(value)].original

    def register(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Calls a target such as ``sys.addaudithook``, which adds a hook for the whole process."""
        (target,) = self._find_targets(name)
        return _resolve_required(target)(*args, **kwargs)

    def _find_targets(self, name: str) -> list[str]:
        targets = [target for target in self.targets if f".{target}".replace(":", ".").endswith(f".{name}")]
        assert targets, f"{name} is none of {self.targets}"
        return targets

    def _find_existing_targets(self, name: str) -> list[str]:
        """Raises HostError if a required one is missing."""
        return [target for target in self._find_targets(name) if self._check_exists(target)]

    def _check_exists(self, target: str) -> bool:
        try:
            _resolve_required(target)
        except HostError:
            if target in self.required:
                raise
            return False
        return True


def check_required_targets(patches: Iterable[Patch]) -> None:
    """Raises HostError if a module that is already imported lacks a required target."""
    for target in sorted(target for patch in patches for target in patch.required):
        if target.partition(":")[0] in sys.modules:
            _resolve_required(target)


def is_private(target: str) -> bool:
    return any(part.startswith("_") and not part.endswith("__") for part in re.split("[.:]", target))


def _resolve_required(target: str) -> Any:
    """Returns a target's value. Raises HostError if the installed version lacks it."""
    try:
        return resolve_name(target)
    except (AttributeError, ModuleNotFoundError) as error:
        library = re.split("[.:]", target)[0]
        if library in sys.stdlib_module_names:
            library = "Python"
            version = platform.python_version()
            fix = "upgrade paceline, or use an earlier version of Python"
        else:
            version = str(getattr(sys.modules.get(library), "__version__", "")).partition("+")[0]
            fix = f"upgrade paceline, or: pip install '{library}!={version}'"
        raise HostError(
            f"this version of paceline does not work with {library} {version}",
            why=f"paceline patches {target.replace(':', '.')}, which that version lacks",
            fix=fix,
        ) from error


def resolve_target(target: str) -> tuple[Any, str]:
    """Imports a target's module. Returns the module or class that owns the target, and the attribute's name."""
    module, _, path = target.partition(":")
    owner, _, attribute = path.rpartition(".")
    return resolve_name(f"{module}:{owner}"), attribute


def undecorated(function: Callable[..., Any]) -> Any:
    """Returns the function that torch has decorated with ``no_grad``."""
    return _decorated_function_cell(function).cell_contents


def _decorated_function_cell(decorated: Any) -> CellType:
    cell: CellType = decorated.__closure__[decorated.__code__.co_freevars.index("func")]  # torch 2.6 to 2.14
    return cell


def iter_callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yields a frame and its callers, skipping the frames of patches that only forwarded the call."""
    is_in_wrapper = False
    while frame is not None:
        if frame.f_code.co_filename == __file__:
            is_in_wrapper = frame.f_code.co_name == "call_original"
        elif not is_in_wrapper:
            yield frame
        frame = frame.f_back


@dataclass(eq=False)
class _Layer:
    """One patch of one function. ``function`` calls ``wrapper``, which calls ``original``."""

    patch: Patch
    wrapper: Callable[..., Any] | None
    original: Callable[..., Any]
    function: Any = None


_layers_by_target: dict[str, list[_Layer]] = {}  # target -> its patches, innermost first
_lock = threading.RLock()


def _installed_layers(target: str) -> list[_Layer]:
    """Returns the target's patch layers. First drops the layers that are gone because other code, such as
    ``mock.patch``, restored an earlier function."""
    layers = _layers_by_target.setdefault(target, [])
    originals = [layer.original for layer in layers]
    if (current := resolve_name(target)) in originals:
        del layers[originals.index(current) :]
    return layers


def _link(outer: _Layer | None, targets: list[str], function: Callable[..., Any]) -> None:
    """Makes the layer ``outer`` call ``function``. If ``outer`` is None, assigns ``function`` to the targets."""
    if outer is not None:
        outer.original = function
    else:
        for target in targets:
            _set_function(*resolve_target(target), function)
            # In Python 3.13, ``Path.glob`` keeps its own references to ``os.scandir`` and ``os.lstat``.
            if target in ("os:scandir", "os:lstat") and sys.version_info[:2] == (3, 13):
                setattr(*resolve_target(target.replace("os:", "glob:_StringGlobber.")), staticmethod(function))


def _set_function(owner: Any, name: str, function: Callable[..., Any]) -> None:
    """Also changes a class that is written in C. A subclass in its place would break ``isinstance`` and pickling."""
    if isinstance(owner, type) and owner.__flags__ & _IMMUTABLE_TYPE_FLAG:
        gc.get_referents(vars(owner))[0][name] = function
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))
    else:
        setattr(owner, name, function)


def _make_patched_function(layer: _Layer, target: str) -> Callable[..., Any]:
    def call_original(*args: Any, **kwargs: Any) -> Any:
        return layer.original(*args, **kwargs)

    def patched(*args: Any, **kwargs: Any) -> Any:
        if (wrapper := layer.wrapper) is None:
            return layer.original(*args, **kwargs)
        return wrapper(call_original, *args, **kwargs)

    if not isinstance(layer.original, BuiltinFunctionType | _PatchedBuiltin):
        return update_wrapper(patched, layer.original)
    function = update_wrapper(_PatchedBuiltin(patched), layer.original)
    function.__module__ = target.partition(":")[0]
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if layer.original in supported:
            supported.add(function)
    return function


class _PatchedBuiltin(partial[Any]):
    """A wrapper that acts like a built-in function: as a class attribute it gets no ``self``, and it is pickled by
    name."""

    __name__: str

    def __get__(self, *_: Any) -> _PatchedBuiltin:
        return self

    def __reduce__(self) -> str | tuple[Any, ...]:
        target = f"{self.__module__}:{self.__name__}"
        return self.__name__ if resolve_name(target) is self else (resolve_name, (target,))  # after ``unwrap``
