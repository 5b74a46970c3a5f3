"""A remote worker that waits for its proxy's answer does what the proxy asks meanwhile."""

from __future__ import annotations

from typing import Any, get_args

import msgspec
import pytest

from paceline.hosts.links.worker_link import Asked, ProxyChannel
from paceline.network.link import Received
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.mirror_messages import ApplyStep

ASKED: list[Asked] = [
    remote_messages.GetScriptState(),
    remote_messages.SetScriptState(None),
    remote_messages.GetInitialParameters(),
    remote_messages.Final(),
    remote_messages.GetCallSite(),
    remote_messages.KeepServedRows(1, {}),
    mirror_messages.SendAverage(0, 1, [1.0]),
    mirror_messages.SendOwn(0),
    mirror_messages.CommitStep(0, ApplyStep(1, 0, [], b"")),
]


def test_these_are_all() -> None:
    assert {type(asked) for asked in ASKED} == set(get_args(Asked))


@pytest.mark.parametrize("asked", ASKED, ids=lambda asked: type(asked).__name__)
def test_what_a_proxy_asks_reaches_a_worker_that_waits(asked: Asked) -> None:
    link: Any = None
    line, heeded = ProxyChannel(0), list[Asked]()
    for message in (asked, remote_messages.RpcResponse(remote_messages.Status())):
        come = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=remote_messages.Any_)
        line.inbox.events.put(Received(link, come, None))
    line.answer(heeded.append)
    assert heeded == [asked]
