"""The paths of the scripts that train with embedding servers, and how to read their result."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.processes.runner import CommandResult

DENSE_REFERENCE_SCRIPT, ORACLE_SCRIPT, RATINGS_SCRIPT, LARGE_TABLES_SCRIPT = (
    str(Path(__file__).with_name(f"{name}.py")) for name in ("dense_reference", "oracle", "ratings_script", "large")
)
DAYS_SCRIPT = str(Path(__file__).with_name("days.py"))
FAULTS = ["server@3", "between@8", "server@12", "before@17", "within@20", "after@25", "server@30", "both@38"]


def checked_result(ended: CommandResult, epochs: int) -> dict:
    """Checks that rows and dense parameters have got the same gradients, and that each sample has counted once."""
    assert ended.code == 0, ended.out + ended.err
    report = json.loads((ended.cwd / "result.json").read_text())
    assert report["difference"] < 1e-12
    assert (report["counts"], report["rows"]) == ([epochs], 250)
    return dict(report)
