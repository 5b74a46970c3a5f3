"""Builds the command that runs a function of paceline in a new Python process, and locates the package."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

# symbolic links are left unresolved, to match the file names in stack frames
PACKAGE_DIRECTORY = Path(__file__).parents[1]
IMPORT_ROOT = str(Path(__file__).resolve().parents[2])  # the entry of ``sys.path`` that makes paceline importable


def python_call_command(
    module: str, function: str, *arguments: int | str, python: Sequence[str] = (sys.executable,)
) -> list[str]:
    """Returns the command that calls ``function(*arguments)`` of ``module``. ``python``: the command to start Python.

    The new process finds paceline even if it is not installed. ``-P`` keeps the working directory out of ``sys.path``,
    so that a user's file such as ``random.py`` cannot replace a module that paceline imports.
    """
    call = f"{function}({', '.join(map(repr, arguments))})"
    code = f"import sys; sys.path.append({IMPORT_ROOT!r}); from {module} import {function}; {call}"
    return [*python, "-P", "-c", code]
