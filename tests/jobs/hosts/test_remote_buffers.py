"""A remote worker sends its model's buffers without changing their storages."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils.data import DataLoader

from tests.support.jobs.driver import run_job


def test_sent_buffers_stay_resizable_for_quantization_observers() -> None:
    def body(run: Any) -> list[bool]:
        model = torch.nn.BatchNorm1d(2)
        model.running_mean += run.rank  # so that worker 0 must broadcast its own
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = run.wrap(model, optimizer, DataLoader(torch.randn(8, 2), batch_size=2))
        for batch in loader:
            model(batch).sum().backward()
            optimizer.step()
        return [buffer.untyped_storage().resizable() for buffer in model.buffers()]

    assert run_job(body, workers=2, elsewhere=True) == [[True] * 3] * 2
