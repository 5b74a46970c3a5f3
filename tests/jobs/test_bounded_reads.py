"""Which updates a worker at pace bounded has when it may begin its next step."""

from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import Bounded
from paceline.protocol.sync_steps import Waiting
from tests.support.jobs.driver import local_runtime
from tests.support.jobs.pacing import PushCounter, on_workers


def test_worker_has_all_updates_required_by_bound() -> None:
    """Worker 1 pushes after worker 0's push was applied, and before worker 0 reads the clocks. So worker 0 is within
    the bound at once, though its copy of the parameters was made without worker 1's push."""

    def body(run: Any) -> list[int]:
        counts = PushCounter(2)
        run.wrap(counts.optimizer)
        run_state, memory = local_runtime(run).context.run_state, local_runtime(run).dist_optimizers[0].memory
        wait = run_state.wait_until

        def slow(ask: Any) -> Any:
            answer = wait(ask)
            if memory.update_log.param_version >= 1:
                wait(lambda: memory.worker_clocks[1] >= 1 or Waiting(1, "held"))
            return answer

        counts.set_gradient(run.rank)
        if run.rank == 0:
            run_state.wait_until = slow
        else:
            wait(
                lambda: (
                    (
                        memory.update_log.param_version == 1
                        and min(memory.last_applied_entry) >= memory.update_log.last_appended_seq
                    )
                    or Waiting(2, "held")
                )
            )
        counts.optimizer.step()
        return counts.seen

    assert on_workers(body, servers=1, pace=Bounded(0))[0] == [1, 1]


def test_clock_catches_up_only_to_past_epoch() -> None:
    """Each worker has three batches in each of two epochs, but worker 1 leaves the first epoch after one. It begins the
    second after worker 0's first step there. If its clock were set to 4, as if it had taken that step, worker 0 could
    be s+1 steps ahead of it."""

    def body(run: Any) -> list[int]:
        counts, begun = PushCounter(2), []
        _, loader = run.wrap(counts.optimizer, DataLoader(TensorDataset(torch.arange(6.0))))
        run_state, memory = local_runtime(run).context.run_state, local_runtime(run).dist_optimizers[0].memory
        wait = run_state.wait_until

        def slow(ask: Any) -> Any:
            answer = wait(ask)
            if run_state.wait_state[1]:
                wait(lambda: memory.worker_clocks[0] >= 4 or Waiting(0, "held"))
            return answer

        for number in range(2):
            if run.rank == 1:
                run_state.wait_until = slow
            for index, _ in enumerate(loader):
                if index == 0:
                    begun.append(memory.worker_clocks[run.rank])
                counts.set_gradient(run.rank)
                counts.optimizer.step()
                if run.rank == 1 and number == 0:
                    break
        return begun

    assert on_workers(body, pace=Bounded(0))[1] == [0, 3]
