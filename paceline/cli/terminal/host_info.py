"""Describes this machine in a few words."""

from __future__ import annotations

from paceline.cli.terminal.formatting import pluralize
from paceline.system.host_limits import usable_cores
from paceline.system.host_load import count_gpus


def describe_host() -> str:
    """Returns ``2 cores, no GPU``: the cores that this process may use, and the GPUs whose driver is loaded."""
    gpus = count_gpus()
    return f"{pluralize(usable_cores(), 'core')}, {pluralize(gpus, 'GPU') if gpus else 'no GPU'}"
