"""Describes what workers run: the user's script, or a function of the program that launched the run."""

from __future__ import annotations

import os
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

MODULE_FLAG = "-m"  # takes the place of the script's path if the script is run as ``python -m module``


@dataclass(frozen=True)
class Script:
    """A script and its arguments. ``path``: a file, a directory or archive with a ``__main__.py``, "-m" (a
    module), or the name of an installed command, which each machine looks up in its own Python."""

    path: Path
    args: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The script's name for the run: ``train`` for ``src/train.py`` and for ``-m package.train``."""
        if str(self.path) == MODULE_FLAG:
            return self.args[0].removesuffix(".__main__").rpartition(".")[2]
        return self.path.absolute().stem

    @property
    def module(self) -> str:
        """The module that ``-m`` or an installed command names; "" for a file."""
        if str(self.path) == MODULE_FLAG:
            return self.args[0] if self.args else ""
        return command.module if (command := find_command(str(self.path))) else ""

    @property
    def plain_command(self) -> list[str]:
        """The command that runs the script without paceline."""
        return [*([] if find_command(str(self.path)) else ["python"]), str(self.path), *self.args]


def find_command(script: str) -> metadata.EntryPoint | None:
    """Returns the entry point of the installed command with this name. A script with the same name comes first."""
    is_script = script.endswith(".py") or os.path.isfile(script) or os.path.isfile(os.path.join(script, "__main__.py"))
    if is_script or script == MODULE_FLAG or os.path.dirname(script):
        return None
    return next(iter(metadata.entry_points(group="console_scripts", name=script)), None)


# Directories in the run's directory. A resumed run deletes them and writes them again.
PARTIES_DIRECTORY = "parties"  # directory where other data owners' processes save their state for a restart
SERVERS_DIRECTORY = "servers"  # directory with the addresses of remote servers
EMBEDDINGS_DIRECTORY = "rows"  # directory with the addresses and secret key of the embedding servers
GROUP_FILE_PREFIX = "group-"  # prefix of the files with the addresses of process groups


@dataclass(frozen=True)
class LaunchedFunction:
    """A function for ``paceline.launch``. ``main_module_data``: multiprocessing's data for importing the caller's main
    module. ``pickled_call``: the pickled function and arguments, which workers inherit in memory. The pickle never
    leaves this host."""

    main_module_data: dict[str, object]
    pickled_call: bytes
    name: str
