"""``run.gather`` and ``run.broadcast``: every worker gets what one process has."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from paceline.errors import UsageError
from paceline.run.session import Run
from tests.support.jobs.driver import run_job


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("samples", [2, 23, 30_000])
def test_gather_returns_each_sample_once(workers: int, samples: int) -> None:
    data = torch.randn(samples, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def body(run: Any) -> Any:
        with torch.no_grad():
            batches = list(run.wrap(DataLoader(range(samples), batch_size=samples // 5 + 1)))
        indices = [index for batch in batches for index in batch.tolist()]
        return run.gather(indices, data[indices], data[indices].numpy())

    for indices, tensor, array in run_job(body, workers=workers):
        assert sorted(indices) == list(range(samples))
        assert torch.equal(tensor, data[indices])
        assert np.array_equal(array, data[indices].numpy())


def test_gather_lists_other_values_by_rank() -> None:
    def body(run: Any) -> Any:
        return run.gather("é" * run.rank, {"rank": run.rank}, torch.tensor(run.rank + 0.5, dtype=torch.bfloat16))

    for texts, dicts, scalars in run_job(body, workers=3):
        assert (texts, dicts) == (["", "é", "éé"], [{"rank": 0}, {"rank": 1}, {"rank": 2}])
        assert (scalars.dtype, scalars.tolist()) == (torch.bfloat16, [0.5, 1.5, 2.5])


def test_broadcast_returns_values_of_main_worker() -> None:
    def body(run: Any) -> Any:
        return run.broadcast(("name", 2**70) if run.is_main else None, torch.full((run.rank + 2,), run.rank + 1))

    for pair, tensor in run_job(body, workers=3):
        assert (pair, tensor.tolist()) == (("name", 2**70), [1, 1])


def test_single_process_gets_same_types() -> None:
    run = Run(None)
    assert run.gather([1, 2], 3) == ([1, 2], [3])
    assert run.broadcast({"a": None}) == {"a": None}


@pytest.mark.parametrize("value", [object(), [torch.eye(2).to_sparse()], np.array(["text"])])
def test_gather_rejects_unserializable_values(value: Any) -> None:
    with pytest.raises(UsageError, match=r"run\.gather"):
        Run(None).gather(value)


def test_gather_names_mismatched_shapes() -> None:
    with pytest.raises(UsageError, match=r"\[1, 2\], \[1, 3\]"):
        run_job(lambda run: run.gather(torch.ones(1, 2 + run.rank)), workers=2)
