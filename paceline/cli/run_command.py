"""The entry point of ``paceline run``, which joins ``planning/`` and ``commands/``."""

from __future__ import annotations

import os
from collections.abc import Sequence

from paceline.cli.commands.run import Engine, run_script
from paceline.cli.parsing.options import Flags, automatic
from paceline.run.local_launch import run_here


def resolve_and_run(arguments: Sequence[str], flags: Flags, engine: Engine = run_here) -> int:
    """Chooses values for ``--workers auto`` and ``--pace auto``, runs the script, and returns the exit code."""
    if automatic(flags, os.environ):
        from paceline.cli.planning.auto_config import resolve_auto  # imported late: most runs need no planning

        flags = resolve_auto(arguments, flags, engine)
    return run_script(arguments, flags, engine)
