"""Distinguishes the user's code from paceline's, and prints a script's traceback as ``python script.py`` would."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from traceback import TracebackException
from types import FrameType, FunctionType, ModuleType, NoneType
from typing import Any

from paceline.core.patches import patch
from paceline.system.loaded_modules import module_globals
from paceline.system.spawn import PACKAGE_DIRECTORY

_PACKAGE_DIRECTORY = f"{PACKAGE_DIRECTORY}{os.sep}"
_EXAMPLES_DIRECTORY = f"{_PACKAGE_DIRECTORY}examples{os.sep}"
_KERNEL_FILE = os.path.join(PACKAGE_DIRECTORY, "core", "kernels", "product_override.py")
_STDLIB_DIRECTORY = f"{Path(os.__file__).parent}{os.sep}"

_added_user_paths: tuple[str, ...] = ()
_cache_clearers = list[Callable[[], None]]()


def format_user_traceback(error: BaseException) -> str:
    """Returns the traceback without the frames of paceline that called the user's code."""
    trace = TracebackException.from_exception(error)
    if len(trace.stack) > 1 and trace.stack[0].filename == "<string>" and is_paceline_file(trace.stack[1].filename):
        del trace.stack[0]  # the ``python -c`` that starts a worker on another host
    trace.stack[:] = [frame for frame in trace.stack if frame.filename != patch.__file__]
    if trace.stack and trace.stack[-1].filename == _KERNEL_FILE:
        del trace.stack[-2:]  # the replaced kernel of a matrix product, and torch's wrapper around it
    files = [frame.filename for frame in trace.stack]
    user_indices = [index for index, file in enumerate(files) if is_user_file(file)]
    start = max((index for index, frame in enumerate(trace.stack) if frame.name == "run_as_main"), default=0)
    non_paceline_indices = [index for index in range(start, len(files)) if not is_paceline_file(files[index])]
    if not non_paceline_indices and isinstance(error, SyntaxError):
        return "".join(trace.format_exception_only())  # a syntax error in the script itself
    keep_start = max(user_indices[-1:] + non_paceline_indices[:1], default=0)
    trace.stack[:] = [
        frame for index, frame in enumerate(trace.stack) if index >= keep_start or not is_paceline_file(files[index])
    ]
    return "".join(trace.format())


def format_exception_line(error: BaseException) -> str:
    """Returns the line with the error's type and message. A SyntaxError has indented source lines before that line."""
    return next(line for line in "".join(traceback.format_exception_only(error)).splitlines() if line[:1] != " ")


def format_user_error_location(error: BaseException) -> str:
    """Returns the innermost line of the user's own code, as ``line 12 of train.py``."""
    frames = traceback.extract_tb(error.__traceback__)
    frame = next((frame for frame in reversed(frames) if is_user_file(frame.filename)), frames[-1])
    return f"line {frame.lineno} of {Path(frame.filename).name}"


def is_called_by_script() -> bool:
    """False if a patched function was called by paceline itself, directly or through ``pathlib`` or ``shutil``.

    Call this directly from the patch's wrapper, or from an audit hook.
    """
    return is_script_frame(sys._getframe(1).f_back)


def is_script_frame(start: FrameType | None, skipped_files: tuple[str, ...] = ()) -> bool:
    """False if the nearest caller is paceline. Skips the standard library, and files that end in ``skipped_files``."""
    for frame in patch.iter_callers(start):
        if (file := frame.f_code.co_filename).endswith(skipped_files):
            continue
        if not file.startswith(("<frozen", _STDLIB_DIRECTORY)) or f"-packages{os.sep}" in file:
            return not is_paceline_file(file)
    return True


def is_paceline_file(file: str) -> bool:
    return file.startswith("<frozen runpy>") or (
        file.startswith(_PACKAGE_DIRECTORY) and not file.startswith(_EXAMPLES_DIRECTORY)
    )


def is_user_file(file: str) -> bool:
    """True for a file of the user's project. False for files of Python and of installed packages, unless
    ``add_user_code`` has named them."""
    file = file.replace("/", os.sep)
    return file.startswith(_added_user_paths) or not (
        is_paceline_file(file) or file.startswith(("<frozen", _STDLIB_DIRECTORY)) or f"-packages{os.sep}" in file
    )


def add_user_code(paths: Sequence[str]) -> None:
    """Makes the files that begin with these paths count as the user's."""
    global _added_user_paths
    if new := [path for path in paths if path not in _added_user_paths]:
        _added_user_paths = (*_added_user_paths, *new)
        for clear in _cache_clearers:
            clear()


def cache_until_user_code_changes[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    cached = cache(function)
    _cache_clearers.append(cached.cache_clear)
    return cached


def defining_module_name(definition: type | FunctionType) -> str:
    """Returns ``__module__``, or "builtins" if it is not a string (in Cython's function type, it is a descriptor)."""
    module: object = definition.__module__
    return module if isinstance(module, str) else "builtins"


@cache_until_user_code_changes
def is_user_module(module: str) -> bool:
    """True if the module belongs to the user's project. That includes modules without a file, such as a notebook's
    ``__main__``, unless they are in the standard library, or are proxies for other modules.
    """
    if isinstance(file := module_globals(loaded := sys.modules.get(module)).get("__file__"), str):
        return is_user_file(file)
    return type(loaded) in (ModuleType, NoneType) and module.partition(".")[0] not in sys.stdlib_module_names


def list_user_globals() -> list[dict[str, Any]]:
    """Returns the global variables of each loaded module that has a file in the user's project."""
    all_globals = map(module_globals, list(sys.modules.values()))
    return [each for each in all_globals if isinstance(file := each.get("__file__"), str) and is_user_file(file)]
