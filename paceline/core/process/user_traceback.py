"""Prints the traceback of a user's script as ``python script.py`` would."""

from __future__ import annotations

import os
import sys
import traceback
from functools import cache
from pathlib import Path
from traceback import TracebackException
from types import FunctionType

from paceline.system.spawn import PACKAGE_DIRECTORY

_PACKAGE = f"{PACKAGE_DIRECTORY}{os.sep}"
_EXAMPLES = f"{_PACKAGE}examples{os.sep}"
_LIBRARY = f"{Path(os.__file__).parent}{os.sep}"


def user_traceback(error: BaseException) -> str:
    """Returns the traceback without the frames of paceline that called the user's code."""
    told = TracebackException.from_exception(error)
    if len(told.stack) > 1 and told.stack[0].filename == "<string>" and is_paceline_file(told.stack[1].filename):
        del told.stack[0]  # the ``python -c`` that starts a worker on another machine
    files = [frame.filename for frame in told.stack]
    users = [place for place, file in enumerate(files) if is_users(file)]
    others = [place for place, file in enumerate(files) if not is_paceline_file(file)]
    if not others and isinstance(error, SyntaxError):
        return "".join(told.format_exception_only())  # a syntax error in the script itself
    cut = max(users[-1:] + others[:1], default=0)
    told.stack[:] = [
        frame for place, frame in enumerate(told.stack) if place >= cut or not is_paceline_file(files[place])
    ]
    return "".join(told.format())


def user_line(error: BaseException) -> str:
    """Returns the innermost line of the user's own code, as ``line 12 of train.py``."""
    frames = traceback.extract_tb(error.__traceback__)
    frame = next((frame for frame in reversed(frames) if is_users(frame.filename)), frames[-1])
    return f"line {frame.lineno} of {Path(frame.filename).name}"


def is_paceline_file(file: str) -> bool:
    return file.startswith("<frozen runpy>") or (file.startswith(_PACKAGE) and not file.startswith(_EXAMPLES))


def is_users(file: str) -> bool:
    """True for a file of the user's project. False for files of Python and of installed packages."""
    return not (is_paceline_file(file) or file.startswith(("<frozen", _LIBRARY)) or f"-packages{os.sep}" in file)


def module_of(definition: type | FunctionType) -> str:
    """Returns ``__module__``, or "builtins" if that is no string: Cython's function type has a descriptor there."""
    module: object = definition.__module__
    return module if isinstance(module, str) else "builtins"


@cache
def is_users_module(module: str) -> bool:
    """True if the module belongs to the user's project. That includes modules without a file, such as a notebook's
    ``__main__``, unless they are in the standard library.
    """
    file = getattr(sys.modules.get(module), "__file__", None)
    return module.partition(".")[0] not in sys.stdlib_module_names if file is None else is_users(file)
