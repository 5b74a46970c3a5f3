"""The paths of the scripts that train with row servers, and how to read their result."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.processes.runner import Ended

TWINS, ORACLE, HABITS, LARGE = (
    str(Path(__file__).with_name(f"{name}.py")) for name in ("twins", "oracle", "habits", "large")
)
FAULTS = ["server@3", "between@8", "server@12", "before@17", "after@25", "server@30", "both@38"]


def result(ended: Ended, epochs: int) -> dict:
    """Checks that rows and dense parameters have got the same gradients, and that each sample has counted once."""
    assert ended.code == 0, ended.out + ended.err
    found = json.loads((ended.folder / "result.json").read_text())
    assert found["difference"] < 1e-12
    assert (found["counts"], found["rows"]) == ([epochs], 250)
    return dict(found)
