"""Short runs of the soak on two machines. ``make soak`` runs many more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.acceptance.user import machines_unavailable_reason
from tests.support.machine_faults.plans import draw_plan
from tests.support.machine_faults.runs import check_plan

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(("seed", "run"), [(92, "wrap ssh ctrl_c"), (79, "ddp invite kill")])
def test_run_with_fault_ends_with_right_model_and_files(seed: int, run: str, tmp_path: Path) -> None:
    if why := machines_unavailable_reason():
        pytest.skip(why)
    plan = draw_plan(seed)
    assert " ".join([plan.arrangement, *(fault.kind for fault in plan.faults)]) == run
    assert check_plan(plan, tmp_path) == []
