"""Makes two hosts use the reducers of larger runs in place of their mirror. paceline has no option for that."""

from __future__ import annotations

import sys
from pathlib import Path


def use_reducers(averaged: str) -> None:
    """``averaged``: "shards" for reduce-scatter and all-gather, or "whole" for only an all-gather."""
    from paceline.hosts.allreduce import placement, reducers

    placement._needs_reducers = lambda job: True
    if averaged == "whole":
        reducers.MAX_ALL_GATHER_BYTES = sys.maxsize


def write_startup_hook(directory: Path, averaged: str) -> None:
    """Makes the coordinator's processes call ``use_reducers`` too, if ``directory`` is on their ``PYTHONPATH``."""
    directory.mkdir(exist_ok=True)
    (directory / "sitecustomize.py").write_text(f"from {__name__} import use_reducers\nuse_reducers({averaged!r})\n")
