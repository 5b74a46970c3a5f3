"""What remote workers share begins with the values of one of them. Only that worker sends them to the coordinator."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn, optim

from paceline.core.memory.run_state import RunState
from paceline.network import tensor_inbox
from paceline.paces import parse_pace
from paceline.system import segment
from tests.support.jobs import driver
from tests.support.jobs.driver import run_job

PLACEMENTS = {"beside": ("", ""), "away": ("a", "b")}
places = pytest.mark.parametrize("hosts", PLACEMENTS.values(), ids=PLACEMENTS)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Returns the names of all arrays that are sent over links."""
    names: list[str] = []
    send_range = tensor_inbox.send_range

    def spy(link: Any, what: str, *rest: Any) -> int:
        names.append(what)
        return send_range(link, what, *rest)

    monkeypatch.setattr(tensor_inbox, "send_range", spy)
    return names


@pytest.fixture
def exclude_worker_0(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives up worker 0 before the others share anything."""
    create = RunState.create

    def create_without(*counts: Any, **places: Any) -> int:
        fd = create(*counts, **places)
        RunState(segment.attach(fd)).permanently_lost[0] = 1
        return fd

    monkeypatch.setattr(driver.RunState, "create", create_without)


def share(run: Any) -> list[float]:
    """Shares a frozen parameter, one with optimizer state, and a store. Returns the values that this worker begins
    with."""
    first = run.rank == 0
    net = nn.Linear(3, 1, dtype=torch.float64)
    with torch.no_grad():
        net.weight.fill_(1.0 if first else 2.0)
        net.bias.fill_(3.0 if first else 4.0)
    net.bias.requires_grad_(False)
    optimizer = optim.Adagrad([net.weight], lr=0.1)
    optimizer.state[net.weight]["sum"].fill_(5.0 if first else 6.0)
    net, optimizer = run.wrap(net, optimizer)
    store = run.store(table=torch.full((2,), 7.0 if first else 8.0))
    state = optimizer.state_dict()["state"][0]["sum"]
    return [*net.weight[0].tolist(), *net.bias.tolist(), *state[0].tolist(), *store.pull("table").tolist()]


@pytest.mark.slow
@pytest.mark.sampled
@places
@pytest.mark.parametrize("pace", ["sync", "async", "local:2", "async:2"])
def test_initial_values_come_from_worker_0(hosts: tuple[str, ...], pace: str, sent: list[str]) -> None:
    """All workers begin with the values of worker 0."""
    here = run_job(share, elsewhere=False, pace=parse_pace(pace))
    assert run_job(share, elsewhere=True, hosts=hosts, pace=parse_pace(pace)) == here
    # One parameter, one that is frozen, one of a store; what Adagrad keeps beside its number of steps.
    assert [sent.count(name) for name in ("value/0", "state/1")] == [3, 1]


@places
def test_initial_values_come_from_worker_1_if_worker_0_is_lost(hosts: tuple[str, ...], exclude_worker_0: None) -> None:
    assert run_job(share, elsewhere=False) == [[2.0] * 3 + [4.0] + [6.0] * 3 + [8.0] * 2] * 2
    assert run_job(share, elsewhere=True, hosts=hosts) == [[2.0] * 3 + [4.0] + [6.0] * 3 + [8.0] * 2] * 2


def test_broadcast_sends_only_differing_tensor(sent: list[str]) -> None:
    def body(run: Any) -> list[float]:
        net = nn.Linear(1, 1).requires_grad_(False)
        net.weight.fill_(1.0)
        net.bias.fill_(2.0 + run.rank)
        run.wrap(net)
        return [net.weight.item(), net.bias.item()]

    assert run_job(body, elsewhere=True, hosts=("a", "b")) == [[1.0, 2.0]] * 2
    assert [name for name in sent if name.startswith(("value/", "copied/"))] == ["value/1", "copied/0"]
