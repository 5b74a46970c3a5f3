"""Records what the workers of several hosts send each other."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from zlib import crc32

import pytest

from paceline.hosts.allreduce import reducers
from paceline.hosts.proxy import host_aggregation_proxy
from paceline.hosts.remote import host_aggregation
from paceline.protocol.hosts import mirror_messages, reduce_scatter
from tests.support.jobs.driver import run_job


@pytest.fixture(autouse=True)
def averaging(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """These models are so small that each host averages everything. In half of the settings each averages a share, as
    with larger models. The name of a test decides which it is."""
    if crc32(request.node.name.encode()) % 2:
        monkeypatch.setattr(reducers, "FOR_ALL_BYTES", 0)


def kinds_in(message: reduce_scatter.ReducerMessage) -> set[str]:
    """Returns the types of the message and of everything enclosed in it."""
    enclosed = message.enclosed if isinstance(message, reduce_scatter.ReducerLetter) else []
    return {type(said).__name__ for said in (message, *(one.said for one in enclosed))}


class Seen:
    """Counts what was done in a job: rounds that a host pushed as one, norms that it asked for as one, averages that
    were sent, gradients that were sent alone, and workers that left their host's mirror."""

    def __init__(self) -> None:
        self.as_one = self.norms = self.averages = self.alone = self.left = 0


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> Seen:
    told, bring, leave = Seen(), host_aggregation_proxy.HostPush._push_average, host_aggregation.RemoteHost.leave
    heed = host_aggregation.RemoteHost.handle_gradient_request

    def brought(self: Any, number: int, norm: int | None) -> None:
        if norm is None:
            told.as_one += 1
        else:
            told.norms += 1
        bring(self, number, norm)

    def asked_for(self: Any, asked: Any, one: Any) -> int | None:
        if isinstance(asked, mirror_messages.SendOwn):
            told.alone += 1
        elif not one.is_in_server_group:
            told.averages += 1
        return heed(self, asked, one)

    def left(self: Any, one: Any) -> None:
        told.left += 1
        leave(self, one)

    monkeypatch.setattr(host_aggregation_proxy.HostPush, "_push_average", brought)
    monkeypatch.setattr(host_aggregation.RemoteHost, "handle_gradient_request", asked_for)
    monkeypatch.setattr(host_aggregation.RemoteHost, "leave", left)
    return told


def both(body: Callable[[Any], Any], places: tuple[str, ...], **options: Any) -> tuple[list[float], list[float]]:
    """Returns the result of a job of two hosts, and of the same job with local workers. Checks that all workers of the
    two hosts have the same bits."""
    there = run_job(body, workers=len(places), elsewhere=True, hosts=places, **options)
    assert all(one == there[0] for one in there)
    return there[0], run_job(body, workers=len(places), elsewhere=False, **options)[0]
