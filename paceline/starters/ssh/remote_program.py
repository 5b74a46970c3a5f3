"""Runs modules of paceline on a host that has only ``python3``, by sending their text."""

from __future__ import annotations

import inspect
import sys
from types import ModuleType

from paceline.protocol import drives
from paceline.starters.shell_quoting import quote_command_for_any_shell
from paceline.system import file_clock, file_io, file_locks, operating_system, paths, users

_SYSTEM_MODULES = (operating_system, drives, paths, users, file_clock, file_io, file_locks)
# Without python3, the host tries the path of this machine's Python, which the shell gets as $0.
_START_PYTHON = 'exec "$(command -v python3 || echo "$0")" -X utf8 -c "$1"'
_LOADER = """
import sys, types
for name, source in {sources!a}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
"""


def build_remote_program(*modules: ModuleType) -> tuple[str, bytes]:
    """Returns a shell command and the first bytes of its input, which together call ``main`` of the last module."""
    program = f"{bundle_modules(*modules)}module.main()\n".encode()
    read_program = f"import sys; exec(sys.stdin.buffer.read({len(program)}))"
    return quote_command_for_any_shell("sh", "-c", _START_PYTHON, sys.executable, read_program), program


def bundle_modules(*modules: ModuleType) -> str:
    """Returns source code that loads the modules, and leaves the last one in the variable ``module``.

    A module may import the standard library of Python 3.7, names from ``_SYSTEM_MODULES``, and names from the modules
    before it.
    """
    return _LOADER.format(sources=[(each.__name__, inspect.getsource(each)) for each in (*_SYSTEM_MODULES, *modules)])
