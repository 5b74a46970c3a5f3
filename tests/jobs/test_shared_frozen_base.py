"""The workers of a host map one copy of a frozen base, which behaves like a copy of their own."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn, optim

from paceline.system import deduplicated_memory
from tests.support.jobs.driver import run_job
from tests.support.mappings import mapped_inode

pytestmark = pytest.mark.skipif(not hasattr(torch._C, "_storage_Use_Count"), reason="this torch cannot count views")
places = pytest.mark.parametrize("options", [{}, {"elsewhere": True, "hosts": ("b", "b")}], ids=["here", "elsewhere"])


def build_model() -> Any:
    """Returns a transposed frozen base of 16 MiB, and a trained head."""
    model = nn.Module()
    model.base = nn.Parameter(torch.arange(2.0**22).view(1024, -1).t().clone(), requires_grad=False)
    model.head = nn.Parameter(torch.ones(1))
    return model


def shared_inode(tensor: torch.Tensor) -> int | None:
    return mapped_inode(tensor.data_ptr(), "paceline-frozen")


@pytest.mark.slow
@pytest.mark.sampled
@places
def test_frozen_base_is_shared_and_writes_stay_private(options: dict[str, Any]) -> None:
    def body(run: Any) -> int | None:
        model, expected = run.wrap(build_model()), build_model()
        for each in (model, expected):
            each.base[run.rank, 0] = -1.0
        run.barrier()
        assert torch.equal(model.base, expected.base)
        assert model.base.stride() == expected.base.stride()
        return shared_inode(model.base)

    first, second = run_job(body, **options)
    assert first == second is not None


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("make_view", [torch.Tensor.detach, torch.Tensor.numpy])
def test_view_of_frozen_base_stays_attached(make_view: Any) -> None:
    def body(run: Any) -> float:
        model = build_model()
        view = make_view(model.base)
        run.wrap(model)
        view[0, 0] = 7.0
        return float(model.base[0, 0])

    assert run_job(body) == [7.0, 7.0]


@pytest.mark.slow
def test_worker_keeps_own_base_without_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def body(run: Any) -> tuple[int | None, bool]:
        model = run.wrap(build_model())
        return shared_inode(model.base), torch.equal(model.base, build_model().base)

    monkeypatch.setattr(deduplicated_memory, "available_memory_bytes", lambda: 0)
    assert run_job(body) == [(None, True)] * 2


@pytest.mark.long
@places
def test_unfrozen_base_leaves_shared_memory_and_matches_single_process(options: dict[str, Any]) -> None:
    def body(run: Any) -> torch.Tensor:
        model = build_model()
        optimizer = optim.SGD(model.parameters(), lr=0.5)
        if run is not None:
            run.wrap(model, optimizer)
            assert shared_inode(model.base)
        for step in range(3):
            model.base.requires_grad_(step > 0)
            optimizer.zero_grad()
            (model.base + model.head).sum().backward()
            optimizer.step()
        assert shared_inode(model.base) is None
        return model.base.detach().clone()

    expected = body(None)
    assert all(torch.equal(found, expected) for found in run_job(body, **options))
