"""Runs modules of paceline on a host that has only ``python3``, by sending their text."""

from __future__ import annotations

import inspect
import sys
from types import ModuleType

from paceline.starters.shell_quoting import quote_command_for_any_shell

# Without python3, the host tries the path of this machine's Python, which the shell gets as $0.
_START_PYTHON = 'exec "$(command -v python3 || echo "$0")" -X utf8 -c "$1"'
_LOADER = """
import sys, types
for name, source in {sources!a}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.main()
"""


def build_remote_program(*modules: ModuleType) -> tuple[str, bytes]:
    """Returns a shell command and the first bytes of its input, which together call ``main`` of the last module.

    A module may import the standard library of Python 3.7, and names from the modules before it.
    """
    program = _LOADER.format(sources=[(module.__name__, inspect.getsource(module)) for module in modules]).encode()
    read_program = f"import sys; exec(sys.stdin.buffer.read({len(program)}))"
    return quote_command_for_any_shell("sh", "-c", _START_PYTHON, sys.executable, read_program), program
