"""Describes this machine in a few words."""

from __future__ import annotations

from paceline.cli.terminal.formatting import count_with_plural_noun
from paceline.system.apple_gpu import has_apple_gpu
from paceline.system.host_limits import usable_cores
from paceline.system.host_load import count_gpus


def describe_cores_and_gpus() -> str:
    """Returns ``2 cores, no GPU``: the cores that this process may use, and the GPUs whose driver is loaded."""
    gpus = 1 if has_apple_gpu() else count_gpus()
    return (
        f"{count_with_plural_noun(usable_cores(), 'core')}, {count_with_plural_noun(gpus, 'GPU') if gpus else 'no GPU'}"
    )
