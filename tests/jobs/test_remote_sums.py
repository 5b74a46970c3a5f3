"""Remote workers take part in sums as local workers do."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import optim
from torch.utils.data import DataLoader

from paceline.errors import ConfigError
from paceline.paces import Async, Pace, Sync
from tests.support.jobs.driver import run_job
from tests.support.jobs.pacing import gradient, make_data, make_model


def with_extra_frames(run: Any, number: float) -> Any:
    """Adds stack frames of this file: the frames above it are the test driver's, and differ for remote workers."""
    return (lambda: (lambda: (lambda: run.sum(number))())())()


def train(run: Any) -> Any:
    model = make_model()
    optimizer: Any = optim.SGD(model.parameters(), lr=0.01)
    model, optimizer, loader = run.wrap(model, optimizer, DataLoader(make_data(22), batch_size=2))
    seen = []
    for epoch in range(20):
        for batch in loader:
            gradient(model, optimizer, batch)
            optimizer.step()
        seen.append(with_extra_frames(run, epoch + run.rank))
        if seen[-1] > 9:
            break
    return seen


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", [Sync(), Async()], ids=str)
@pytest.mark.parametrize("hosts", [(), ("", "b"), ("b", "c", "c")], ids=str)
def test_remote_and_local_workers_decide_identically(hosts: tuple[str, ...], pace: Pace) -> None:
    workers = len(hosts) or 2
    results = run_job(train, workers=workers, elsewhere=True, hosts=hosts, pace=pace)
    totals = [workers * epoch + sum(range(workers)) for epoch in range(20)]
    assert results == [[total for total in totals if total <= 9] + [next(t for t in totals if t > 9)]] * workers


def test_large_tensors_are_sent_in_fragments() -> None:
    def body(run: Any) -> Any:
        return run.sum(torch.arange(200_001), 0.5)

    for table, half in run_job(body, workers=2, elsewhere=True):
        assert torch.equal(table, 2 * torch.arange(200_001))
        assert half == 1.0


def test_mismatched_sums_raise() -> None:
    def body(run: Any) -> None:
        run.sum(1)
        run.sum(torch.zeros(1 + run.rank))

    with pytest.raises(ConfigError, match=r"run\.sum\(float32\[\d\]\) at test_remote_sums.py"):
        run_job(body, workers=2, elsewhere=True)
