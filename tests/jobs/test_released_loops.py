"""Ordinary loops give the results of earlier releases, unless the changelog says that they have changed."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.released_loops import loops

pytestmark = [pytest.mark.shared_memory, pytest.mark.replicas_may_differ]
RESULTS = {path.stem: json.loads(path.read_text()) for path in sorted(Path(loops.__file__).parent.glob("*.json"))}
ACCUMULATION = r"accumulate_(\w+-hash|(?!with_last)\w+-9|(?!without)\w+-7)"
# For each release: words of a later release's changelog, and a pattern for the start of the cases that they explain.
CHANGES = {
    "0.5.0": {
        "steps a scheduler after each batch, and had shards of unequal length": (
            r"(batch_\w+|warm_up_counted|warm_up_by_last_epoch)-(?!even)"
        ),
        "Before the first step, `len(loader)` is the same on all workers": r"(warm_up|accumulate|own)\w+-hash",
        "accumulates gradients with a schedule": ACCUMULATION,
    },
    "0.6.0": {
        "accumulates gradients with a schedule": ACCUMULATION,
        "leaves each epoch with `break` before a batch's step": r"break_in_each_epoch-hash",
        "may be a dataclass, or return a value": r"batch_(dataclass|step_with_result)",
        "steps a scheduler only during a warm-up": r"warm_up_counted-(?!even)|warm_up_by_last_epoch-7",
        "an early `len(loader)` that only finds the last batch": r"early_length\w+-hash",
    },
}
ALWAYS_IN_CI = ("even-sync", "7+6-local:2", "hash-sync")


def mark_case(case: str) -> object:
    marks = [pytest.mark.slow if case.endswith(ALWAYS_IN_CI) else pytest.mark.long]
    return pytest.param(case, marks=marks)


@pytest.mark.parametrize("case", [*map(mark_case, loops.CASES)])
def test_loop_has_result_of_releases_or_line_in_changelog(case: str) -> None:
    if "transformers" in case:
        pytest.importorskip("transformers")
    result = loops.run_case(case)
    for version, recorded in RESULTS.items():
        if any(re.match(pattern, case) for pattern in CHANGES[version].values()):
            assert result != recorded[case], f"the result is that of {version}: take the case out of CHANGES"
        else:
            assert result == recorded[case], f"{version} differs: mend that, or add it to CHANGELOG.md and CHANGES"


def test_changelog_has_line_for_each_change() -> None:
    for version, changes in CHANGES.items():
        since_release, _ = (ROOT / "CHANGELOG.md").read_text().split(f"\n## {version} ")
        assert [words for words in changes if words not in since_release] == []


def test_releases_have_result_for_each_case() -> None:
    for version in CHANGES:
        assert list(RESULTS[version]) == loops.CASES, "run: python -m tests.support.released_loops"
