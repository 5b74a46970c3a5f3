"""The cases of ``scripts/sharded_loop.py``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import pytest

KINDS = ["fsdp2", "fsdp", "zero", "tensor", "pipeline", "subgroup", "send", "hook"]


def commands(features: Iterable[str], *, always: str = "") -> list[object]:
    """Returns the parameters of a test. CI runs the case ``always`` every time."""
    return [
        pytest.param(f"sharded_loop.py {each}", id=each, marks=pytest.mark.slow if each == always else pytest.mark.long)
        for each in features
    ]


def trained_steps(run_directory: Path) -> list[int]:
    """Returns the steps that all processes of rank 1 have finished."""
    return [*map(int, re.findall(r"trained step (\d+)", (run_directory / "logs/worker-1.log").read_text()))]
