"""Describes this machine in a few words."""

from __future__ import annotations

from paceline.cli.terminal.formatting import plural
from paceline.system.machine_limits import usable_cores
from paceline.system.machine_load import count_gpus


def machine() -> str:
    """Returns ``2 cores, no GPU``: the cores that this process may use, and the GPUs whose driver is loaded."""
    gpus = count_gpus()
    return f"{plural(usable_cores(), 'core')}, {plural(gpus, 'GPU') if gpus else 'no GPU'}"
