"""Ctrl-C reaches a worker that waits for others, even if it learns of the interrupt from another worker's end."""

from typing import Any

import pytest

from paceline.paces import Bounded, Pace, Quorum
from paceline.protocol.sync_steps import Waiting
from tests.support.jobs.driver import local_runtime
from tests.support.jobs.pacing import PushCounter, on_workers


@pytest.mark.parametrize("pace", [Quorum(2), Bounded(0)], ids=str)
def test_ctrl_c_interrupts_waiting_worker(pace: Pace) -> None:
    def body(run: Any) -> str:
        counts = PushCounter(2)
        run.wrap(counts.optimizer)
        run_state, memory = local_runtime(run).context.run_state, local_runtime(run).dist_optimizers[0].memory
        if run.rank == 1:
            run_state.wait_until(lambda: memory.last_pushed_step[0] == 1 or Waiting(run_state.any_rank, "held"))
            run_state.set_interrupt()
        try:
            for _ in range(5):
                counts.set_gradient(run.rank)
                counts.optimizer.step()
        except KeyboardInterrupt:
            return "interrupted"
        return "finished"

    assert on_workers(body, pace=pace) == ["interrupted"] * 2
