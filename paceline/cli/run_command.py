"""The entry point of ``paceline run``, which joins ``planning/`` and ``commands/``."""

from __future__ import annotations

import os
from collections.abc import Sequence

from paceline.cli.commands.run import TrainingEngine, run_script
from paceline.cli.parsing.options import Flags, options_set_to_auto
from paceline.run.local_launch import launch_locally


def resolve_and_run(arguments: Sequence[str], flags: Flags, engine: TrainingEngine = launch_locally) -> int:
    """Chooses values for ``--workers auto`` and ``--pace auto``, runs the script, and returns the exit code."""
    if options_set_to_auto(flags, os.environ):
        from paceline.cli.planning.auto_config import resolve_auto_options  # imported late: most runs need no planning

        flags = resolve_auto_options(arguments, flags, engine)
    return run_script(arguments, flags, engine)
