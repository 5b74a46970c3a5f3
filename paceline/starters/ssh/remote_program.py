"""Runs modules of paceline on a host that has only ``python3``, by sending their text."""

from __future__ import annotations

import inspect
from types import ModuleType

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
    return f"python3 -X utf8 -c 'import sys; exec(sys.stdin.buffer.read({len(program)}))'", program
