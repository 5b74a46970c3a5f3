"""Runs the user's script as the main module, as ``python`` does.

``runpy.run_path`` is unsuitable: it leaves ``__file__`` relative, and removes the module when the script ends, although
threads and exit functions may still use it.
"""

from __future__ import annotations

import builtins
import io
import os
import runpy
import sys
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from pkgutil import get_importer
from types import ModuleType

from paceline.core.patches import patch_list
from paceline.core.process.entrypoint import MODULE_FLAG
from paceline.core.process.script_children import exit_forks_at_end


def run_as_main(script: str, args: Sequence[str]) -> None:
    """Does what ``python script args...`` does; ``script`` may be ``-m``, a directory or an archive."""
    sys.path.insert(0, script_import_directory(script))
    patch_list.SCRIPT_ARGUMENTS.replace("argv", [script, *args[script == MODULE_FLAG :]])
    main = ModuleType("__main__")
    sys.modules["__main__"] = main
    vars(main)["__builtins__"] = builtins
    with exit_forks_at_end():
        if script == MODULE_FLAG:
            runpy._run_module_as_main(args[0])  # type: ignore[attr-defined]
        elif get_importer(script) is not None:
            runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]
        else:
            file = os.path.abspath(script)
            vars(main).update(__file__=file, __cached__=None, __loader__=SourceFileLoader("__main__", file))
            with io.open_code(file) as source:
                content = source.read()
            exec(compile(content, file, "exec", dont_inherit=True), vars(main))


def script_import_directory(script: str) -> str:
    """Returns what Python sets as ``sys.path[0]`` for this script."""
    if script == MODULE_FLAG:
        return os.getcwd()
    return os.path.abspath(script) if get_importer(script) is not None else str(Path(script).resolve().parent)
