"""Claims about the computing time of remote workers. They compare nested intervals, so they hold at any speed."""

import time
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from tests.support.jobs.driver import local_runtime, run_job


def work() -> float:
    start_s = time.monotonic()
    sum(range(100_000))
    return time.monotonic() - start_s


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "local:3", "overlap:3", "async:3"])
def test_compute_time_has_batches_but_not_blocking_calls(pace: str) -> None:
    def train(run: Any) -> None:
        weight = torch.nn.Parameter(torch.ones(1))
        optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.1), DataLoader(list(range(8))))
        computed_s = blocked_s = 0.0
        start_s = time.monotonic()
        for _ in range(2):
            for batch in loader:
                (weight * batch).sum().backward()
                computed_s += work()
                with run.worker.runtime.channel.track_blocking_call():
                    blocked_s += work()
                optimizer.step()
        reported_s = local_runtime(run).components.progress.total_compute_s
        assert computed_s <= reported_s <= time.monotonic() - start_s - blocked_s

    run_job(train, elsewhere=True, hosts=("a", "b"), pace=pace, assign="round_robin")
