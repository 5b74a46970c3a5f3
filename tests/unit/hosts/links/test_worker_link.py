"""A remote worker that waits for its proxy's answer does what the proxy asks meanwhile."""

from __future__ import annotations

from typing import Any, get_args

import msgspec
import pytest

from paceline.hosts.links.worker_link import Asked, Line
from paceline.network.link_ends import Received
from paceline.protocol.hosts import mirrors, remote_messages
from paceline.protocol.hosts.mirrors import Follow

ASKED: list[Asked] = [
    remote_messages.Show(),
    remote_messages.Keep(None),
    remote_messages.Fill(),
    remote_messages.Final(),
    remote_messages.Where(),
    remote_messages.KeepServedRows(1, {}),
    mirrors.SendAverage(0, 1, [1.0]),
    mirrors.SendOwn(0),
    mirrors.Close(0, Follow(1, 0, [], b"")),
]


def test_these_are_all() -> None:
    assert {type(asked) for asked in ASKED} == set(get_args(Asked))


@pytest.mark.parametrize("asked", ASKED, ids=lambda asked: type(asked).__name__)
def test_what_a_proxy_asks_reaches_a_worker_that_waits(asked: Asked) -> None:
    link: Any = None
    line, heeded = Line(0), list[Asked]()
    for message in (asked, remote_messages.Answer(remote_messages.Status())):
        come = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=remote_messages.Any_)
        line.mail.events.put(Received(link, come, None))
    line.answer(heeded.append)
    assert heeded == [asked]
