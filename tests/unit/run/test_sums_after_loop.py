"""A leaving worker keeps a call's values only if its script would pass exactly these."""

from __future__ import annotations

import runpy
from pathlib import Path

import numpy as np
import pytest

from paceline.protocol.parting_sums import KeptSum, PartingSum, assign_kept_sums
from paceline.run.sums_after_loop import compute_sums_before_leaving

SCRIPT = """
lifetime = 0
for epoch in range(1):
    seen, other = 0, 5
    for batch in batches():
        seen += batch
        lifetime += batch
    {after}
"""
KEPT_BY_CODE = {
    "seen = run.sum(seen)": [3],
    "print(run.sum(seen), run.sum(2 * seen))": [3, 6],
    "print(epoch)\n    run.sum(\n        seen\n    )": [3],
    "seen = run.sum(seen)\n    run.sum(seen)": [3],
    "seen *= 2\n    run.sum(seen)": [],
    "run.sum(1)": [],
    "run.sum(lifetime)": [],
    "run.sum(seen, other)": [],
    "run.sum(other), run.sum(seen)": [],
    "run.sum(other); run.sum(seen)": [],
    "epoch and run.sum(seen)": [],
    "if epoch:\n        run.sum(seen)": [],
    "run.sum(seen / (seen - 3))": [],
}


@pytest.mark.parametrize("after", KEPT_BY_CODE)
def test_only_totals_of_loop_are_kept(after: str, tmp_path: Path) -> None:
    run = object()
    sums = []

    def batches():
        yield from (1, 2)
        sums.extend(compute_sums_before_leaving(run))
        raise SystemExit

    (path := tmp_path / "train.py").write_text(SCRIPT.format(after=after))
    with pytest.raises(SystemExit):
        runpy.run_path(str(path), {"run": run, "batches": batches})
    assert [np.frombuffer(each.integers, np.int64).item() for each in sums] == KEPT_BY_CODE[after]


def test_kept_values_count_once_although_sum_is_repeated_after_death() -> None:
    call = PartingSum("run.sum(int) at train.py:8", bytes(8), b"")
    kept = assign_kept_sums([KeptSum(1, 0, call)] * 2, call, epoch=1, reduction=7)
    assert [each.reduction for each in kept] == [7, 0]
    assert assign_kept_sums(kept, call, epoch=1, reduction=7) == kept
    assert assign_kept_sums(kept, call, epoch=2, reduction=8) == []
