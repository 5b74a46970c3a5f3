"""Reads the environment variables of ``--env``. A ``Job`` holds only the option's items, so the value of a variable
that is given by name stays out of the run's files."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence

from paceline.errors import UsageError, format_names

type EncodedVariables = dict[str, bytes]  # for another machine; a value need not be UTF-8

# Names such as EOS_TOKEN or CACHE_KEY do not match: a resume needs their stored values.
_CREDENTIAL_NAME = re.compile(
    r"(\w+_)?((HF|HUB|GITHUB|API|ACCESS|AUTH|SESSION|TRACKING)_TOKEN|(API|ACCESS|SECRET)_KEY|SECRET|PASSWORD)"
)


def forward_credentials_by_name(words: Sequence[str]) -> list[str]:
    """Returns paceline's options with ``--env HF_TOKEN`` for ``--env HF_TOKEN=VALUE``, and likewise for other
    credentials. Sets these variables in this process, so that no file, tracker or invitation gets their values."""
    result = list(words)
    for index, word in enumerate(words):
        flag = "--env=" if word.startswith("--env=") else ""
        name, equals, value = word.removeprefix(flag).partition("=")
        if equals and (flag or result[index - 1 : index] == ["--env"]) and _CREDENTIAL_NAME.fullmatch(name):
            os.environ[name] = value
            result[index] = flag + name
    return result


def parse_variables(items: Iterable[str]) -> dict[str, str | None]:
    """Maps each name to its value, or to None if it is given by name. The last item of a name wins."""
    return {name: value if equals else None for name, equals, value in (item.partition("=") for item in items)}


def assigned_variables(items: Iterable[str]) -> dict[str, str]:
    return {name: value for name, value in parse_variables(items).items() if value is not None}


def forwarded_names(items: Iterable[str]) -> list[str]:
    return [name for name, value in parse_variables(items).items() if value is None]


def missing_names(items: Iterable[str]) -> list[str]:
    return [name for name in forwarded_names(items) if name not in os.environ]


def encode_variables(items: Iterable[str]) -> EncodedVariables:
    """Returns all values. Leaves out a variable that is given by name and not set in this process."""
    values = {name: os.getenv(name) if value is None else value for name, value in parse_variables(items).items()}
    return {name: os.fsencode(value) for name, value in values.items() if value is not None}


def environment_with(variables: Mapping[str, bytes]) -> dict[str, str]:
    """Returns this process's environment with another machine's variables, for a new process."""
    environment = os.environ | {name: os.fsdecode(value) for name, value in variables.items()}
    if (own := os.getenv("LD_LIBRARY_PATH")) and own != (given := environment["LD_LIBRARY_PATH"]):
        environment["LD_LIBRARY_PATH"] = f"{given}:{own}" if given else own  # a copied Python finds libpython there
    return environment


def require_forwarded_variables(items: Iterable[str]) -> None:
    """Raises UsageError if a variable that is given by name is not set."""
    if names := missing_names(items):
        raise UsageError(
            f"--env cannot forward {format_names(names)}: not set in this shell",
            why="such a value is not stored, so each start and each resume reads it from the environment",
            fix=format_export_command(names),
        )


def format_export_command(names: Iterable[str]) -> str:
    return " ".join(["export", *(f"{name}=..." for name in names)])
