"""Warns when options passed to ``paceline.init`` have no effect: they apply only under torchrun."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from paceline.config import FIELD_ALIASES, Job, option_name
from paceline.core.process.process_context import ProcessContext
from paceline.errors import format_warning
from paceline.protocol import messages
from paceline.system.shell_words import join_words

# Options that change the result even with a single process. All other options only control how workers cooperate.
_SINGLE_PROCESS_OPTIONS = (
    "steps",
    "epochs",
    "until_loss",
    "patience",
    "clip",
    "begin_with",
    "leave",
    "batches_per_step",
)


def warn_if_launcher_ignores_options(options: Mapping[str, Any], context: ProcessContext) -> None:
    """Warns that options passed to ``paceline.init`` are ignored, if they differ from the running job's settings. Does
    not warn about settings that the user has changed on the command line."""
    job = context.job
    default = Job(name="")
    ignored = {
        name: value
        for name, value in options.items()
        if job.setting(name) == default.setting(name) and str(job.setting(name)) != str(value)
    }
    if ignored and context.rank == 0:
        what = f"the run ignores {' and '.join(map(option_name, ignored))} in paceline.init"
        why = "the script's options count only under torchrun"
        context.channel.send(
            messages.UserNotice(format_warning(what, why=why, fix=f"paceline run {_format_flags(ignored)}"))
        )


def warn_options_ignored_standalone(options: Mapping[str, Any], environment: Mapping[str, str]) -> None:
    """Warns that options are ignored because the script was started with plain ``python``. Checks ``paceline.init``'s
    arguments and the PACELINE_* environment variables, but only options that would change the result."""
    variables = {
        FIELD_ALIASES.get(name, name): environment[variable]
        for name in (*_SINGLE_PROCESS_OPTIONS, *map(option_name, _SINGLE_PROCESS_OPTIONS))
        if (variable := f"PACELINE_{name.upper()}") in environment
    }
    requested = {name: options.get(name, variables.get(name)) for name in _SINGLE_PROCESS_OPTIONS}
    if ignored := {name: value for name, value in requested.items() if value is not None}:
        what = f"the script trains without {' and '.join(map(option_name, ignored))}"
        why = "started with plain python, it has no options"
        text = format_warning(what, why=why, fix=f"paceline run --workers 1 {_format_flags(ignored)}")
        sys.stderr.write(f"paceline: {text}\n")


def _format_flags(options: Mapping[str, Any]) -> str:
    """Returns the arguments for a suggested ``paceline run`` command: the options as flags, then the script's path."""
    flags = []
    for name, value in options.items():
        flags += [f"--{option_name(name).replace('_', '-')}", *([] if value is True else [str(value)])]
    return join_words([*flags, sys.argv[0]])
