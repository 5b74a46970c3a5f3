"""Runs the user's script as the main module, as ``python`` does.

``runpy.run_path`` is unsuitable: it leaves ``__file__`` relative, and removes the module when the script ends, although
threads and exit functions may still use it.
"""

from __future__ import annotations

import builtins
import io
import os
import platform
import runpy
import sys
import sysconfig
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from pkgutil import get_importer
from types import ModuleType

from paceline.core.patches import patch_list
from paceline.core.process.entrypoint import MODULE_FLAG, find_command
from paceline.core.process.script_children import exit_forks_at_end
from paceline.errors import ConfigError

COMMAND_MODULE_VARIABLE = "__command_module__"  # in ``__main__``: the module of an installed command's function


def run_as_main(script: str, args: Sequence[str]) -> None:
    """Does what ``python script args...`` does; ``script`` may be ``-m``, a directory or an archive. For an installed
    command, does what its executable does."""
    sys.path.insert(0, script_import_directory(script))
    patch_list.SCRIPT_ARGUMENTS.replace("argv", [script, *args[script == MODULE_FLAG :]])
    main = ModuleType("__main__")
    sys.modules["__main__"] = main
    vars(main)["__builtins__"] = builtins
    with exit_forks_at_end():
        if script == MODULE_FLAG:
            runpy._run_module_as_main(args[0])  # type: ignore[attr-defined]
        elif command := find_command(script):
            function = command.load()
            vars(main)[COMMAND_MODULE_VARIABLE] = getattr(function, "__module__", None)
            sys.exit(function())
        elif get_importer(script) is not None:
            runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]
        else:
            file = os.path.abspath(script)
            vars(main).update(__file__=file, __cached__=None, __loader__=SourceFileLoader("__main__", file))
            exec(compile(_read_script(script), file, "exec", dont_inherit=True), vars(main))


def _read_script(script: str) -> bytes:
    try:
        with io.open_code(os.path.abspath(script)) as source:
            return source.read()
    except FileNotFoundError:
        if script != Path(script).stem:
            raise
        raise ConfigError(
            f"the command {script!r} is not installed on {platform.node()}",
            fix=f"install its package there, for {sys.executable}",
        ) from None


def script_import_directory(script: str) -> str:
    """Returns what Python sets as ``sys.path[0]`` for this script."""
    if script == MODULE_FLAG:
        return os.getcwd()
    if find_command(script):
        return sysconfig.get_path("scripts")
    return os.path.abspath(script) if get_importer(script) is not None else str(Path(script).resolve().parent)
