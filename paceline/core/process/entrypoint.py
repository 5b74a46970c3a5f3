"""Describes what workers run: the user's script, or a function of the program that launched the run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

MODULE = "-m"  # replaces the path of a script that is started as ``python -m module``


@dataclass(frozen=True)
class Script:
    """A script and its arguments. ``path``: a file, a folder or archive with a ``__main__.py``, or "-m" (a module)."""

    path: Path
    args: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The script's name for the run: ``train`` for ``src/train.py`` and for ``-m package.train``."""
        if str(self.path) == MODULE:
            return self.args[0].removesuffix(".__main__").rpartition(".")[2]
        return self.path.absolute().stem


# Folders in the run's directory. A resumed run deletes them and writes them again.
PARTIES = "parties"  # folder with the saved state of other data owners' processes, for a restart
SERVERS = "servers"  # folder with the addresses of remote servers
ROWS = "rows"  # folder with the addresses and secret key of the embedding servers
ROWS_SAVED = "saved"  # file in that folder; it exists once a script has asked for all rows of a table
GROUP = "group-"  # prefix of the files with the addresses of process groups


@dataclass(frozen=True)
class LaunchedFunction:
    """A function for ``paceline.launch``. ``main``: multiprocessing's data for importing the caller's main module.
    ``payload``: the pickled function and arguments, which workers inherit in memory. The payload stays on this host."""

    main: dict[str, object]
    payload: bytes
    name: str
