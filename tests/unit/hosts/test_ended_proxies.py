"""A remote worker notices that its proxy has ended, at whatever moment that happens."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.core.memory.channel import Channel
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import Aborted, RunState
from paceline.core.process.context import Context
from paceline.errors import WorkersLost
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.hosts.links.worker_link import STOPPED, ProxyChannel, RankInUseError
from paceline.hosts.proxy.remote_worker_proxy import run_proxy
from paceline.network.connect import connect
from paceline.network.link import LinkClosed, LinkSettings
from paceline.network.listener import hold
from paceline.network.tensor_inbox import PATIENCE
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.link_session import Peer
from paceline.system import segment


class Proxy:
    """The proxy of worker 0, in a thread of its own."""

    def __init__(self, directory: Path) -> None:
        job = Job(name="test", workers=1)
        self._descriptor = RunState.create(1, 0, places=(job.places, job.server_places))
        self.run_state = RunState(segment.attach(self._descriptor))
        self._channels = _, its = Channel.pair()
        lock = Lock(self._descriptor, self.run_state.journal)
        context = Context(job, "worker", 0, directory, its, self.run_state, lock)
        self._held = hold("127.0.0.1")
        self.address = self._held.getsockname()
        readable, self._report = os.pipe()
        self._lines = os.fdopen(readable)
        endpoint = ProxyEndpoints("127.0.0.1", [self.address[1]], "job", os.getpid(), insecure=True)
        self._thread = ThreadPoolExecutor(1)
        self.ended = self._thread.submit(run_proxy, context, endpoint, self._report, None, lambda _: None)
        assert self.says() == "0 waits"

    def says(self) -> str:
        """Returns what it has told the process that starts workers."""
        return self._lines.readline().strip()

    def connect(self, rank: int = 0) -> ProxyChannel:
        """Connects a process that wants to be worker ``rank``."""
        line = ProxyChannel(rank)
        end = LinkSettings(
            me=Peer(rank, "worker"),
            job="job",
            messages=remote_messages.Any_,
            sink=line.sink,
            place=line.inbox.get_buffer,
            insecure=True,
            patience=PATIENCE,
        )
        connect(end, self.address)
        return line

    def close(self) -> None:
        self.run_state.set_abort()
        self._thread.shutdown()
        for one in (*self._channels, self._held, self._lines):
            one.close()
        for descriptor in (self._report, self._descriptor):
            os.close(descriptor)


@pytest.fixture
def proxy(tmp_path: Path) -> Iterator[Proxy]:
    made = Proxy(tmp_path)
    yield made
    made.close()


def test_a_process_whose_proxy_ends_before_it_serves_it_is_not_left_waiting(proxy: Proxy) -> None:
    proxy.connect()
    assert proxy.says() == "0 came"
    line = proxy.connect(rank=1)
    with pytest.raises(WorkersLost):
        proxy.ended.result()
    with pytest.raises(RankInUseError, match="has closed the connection"):
        line.answer(lambda asked: None)


def test_a_worker_that_asks_when_the_run_is_stopped_is_told_so(proxy: Proxy) -> None:
    line = proxy.connect()
    assert proxy.says() == "0 came"
    proxy.run_state.set_abort()
    with pytest.raises(SystemExit):
        line.answer(lambda asked: None)
    with pytest.raises(Aborted):
        proxy.ended.result()


@pytest.mark.parametrize("is_there", [True, False])
def test_a_worker_whose_output_nobody_reads_any_more_still_ends(
    monkeypatch: pytest.MonkeyPatch, *, is_there: bool
) -> None:
    readable, writable = os.pipe()
    os.close(readable)
    with io.TextIOWrapper(io.FileIO(writable, "w"), write_through=True) as nobody_reads:
        monkeypatch.setattr(sys, "stderr", nobody_reads if is_there else None)
        line = ProxyChannel(0)
        line.is_in = True
        line.sink(LinkClosed(None, "the coordinator has ended"))  # type: ignore[arg-type]
        with pytest.raises(SystemExit) as ended:
            line.answer(lambda asked: None)
        monkeypatch.undo()
    assert ended.value.code == STOPPED
