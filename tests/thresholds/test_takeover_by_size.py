"""After a takeover, each sample has counted once and each sum is right, however large the sums of a step are."""

from __future__ import annotations

from pathlib import Path

import pytest

from paceline.hosts.proxy.standby_checkpoint_proxy import _MAX_HISTORY_BYTES_PER_STEP
from paceline.starters.copies.model_chunks import _MIN_TENSOR_BYTES
from tests.support.hosts.machines import COUNTING_SCRIPT, SAMPLES
from tests.support.thresholds.runs import TIMEOUT_S, start_hosts
from tests.support.thresholds.sizes import FACTORS

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

# Only the first step changes these parameters, so the standby can take the larger one from its previous copy.
NUMELS = {side: int(factor * _MIN_TENSOR_BYTES / 4) for side, factor in FACTORS.items()}
MORE_PARAMETERS = f"model.update({{name: torch.zeros(numel) for name, numel in {NUMELS}.items()}})\n"
MORE_LOSS = """\
        if not run.step:
            loss = loss - model["below"].sum() - model["above"].sum()
"""
MORE_SUMS = "        run.sum(torch.ones({}, dtype=torch.float64))\n"
MORE_RESULTS = '    own["early"] = torch.cat([model["below"], model["above"]]).round().unique().tolist()\n'


def insert_before(script: str, line_start: str, lines: str) -> str:
    assert script.count(line_start) == 1
    return script.replace(line_start, lines + line_start)


@pytest.mark.parametrize("side", ["below", "above"])
def test_takeover_counts_each_sample_once(side: str, tmp_path: Path) -> None:
    sum_numel = int(FACTORS[side] * _MAX_HISTORY_BYTES_PER_STEP / 8)
    script = insert_before(COUNTING_SCRIPT, "optimizer = ", MORE_PARAMETERS)
    script = insert_before(script, "        optimizer.zero_grad()", MORE_LOSS)
    script = insert_before(script, "        schedule.step()", MORE_SUMS.format(sum_numel))
    script = insert_before(script, "    json.dump(", MORE_RESULTS)
    with start_hosts(2, tmp_path) as machines:
        machines.write("train.py", script)
        machines.run()
        machines.wait(lambda: machines.steps(1)[-1][1] > SAMPLES, "the second epoch")
        machines.await_checkpoint_copy(1)
        machines.await_steps(1, count=2)
        machines.lose(0)
        machines.await_coordinator(1)
        result = machines.finish()
        assert result["early"] == [1]
        assert result["sums"] == [SAMPLES * epoch for epoch in range(1, result["epochs"] + 1)]
        start = {"below": "after step", "above": "from the checkpoint"}[side]
        assert f"10.77.0.2 continues {start}" in machines.events(1), machines.report()
        assert side == "above" or machines.max_rollback(1) <= 0
