"""An averaged model has the same batch norm on all workers, and that of one process."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim.swa_utils import AveragedModel, update_bn
from torch.utils.data import DataLoader, TensorDataset

from tests.support.jobs.driver import run_job

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64) + torch.arange(60)[:, None]
MODEL = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).double()


def averaged(run: Any, *, shuffle: bool) -> dict[str, torch.Tensor]:
    model = copy.deepcopy(MODEL)  # workers are threads here, and would draw from the same random numbers
    optimizer: Any = optim.SGD(model.parameters(), lr=0.0)
    loader: Any = DataLoader(TensorDataset(X), batch_size=10, shuffle=shuffle)
    if run is not None:
        model, optimizer, loader = run.wrap(model, optimizer, loader)
    for (batch,) in loader:
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()
    average = AveragedModel(model)
    update_bn(loader, average)
    return {name: buffer.clone() for name, buffer in average.module[1].named_buffers()}


@pytest.mark.parametrize("shuffle", [False, True])
def test_update_bn_reads_all_data_on_every_worker(shuffle: bool) -> None:
    results = run_job(lambda run: averaged(run, shuffle=shuffle), workers=3)
    expected = results[0] if shuffle else averaged(None, shuffle=False)
    for buffers in results:
        assert buffers["num_batches_tracked"] == 6
        for name, buffer in buffers.items():
            assert torch.equal(buffer, expected[name])
