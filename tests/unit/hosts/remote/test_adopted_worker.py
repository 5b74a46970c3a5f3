"""Claims about workers that ask for their proxy's place beside the coordinator: which of them get it."""

from __future__ import annotations

import os
import socket

import pytest

from paceline.config import Job
from paceline.core.memory.channel import Channel
from paceline.hosts.remote.adopted_worker import may_settle, prepare_to_leave
from paceline.paces import parse_pace
from paceline.protocol import messages
from paceline.protocol.hosts.rpc_methods import RemoteProcessId
from paceline.system.map_via_proc import this_host


def asks(host: str = "", pid: int = 1, endpoint: bytes = b"\0nobody", *, are_apart: bool = False) -> RemoteProcessId:
    return RemoteProcessId(host or this_host(), pid, endpoint, are_apart)


@pytest.mark.parametrize(
    ("job", "asked", "may"),
    [
        ({}, asks(), True),
        ({}, asks(host="another"), False),
        ({}, asks(pid=os.getpid()), False),  # a thread of the proxy's process
        ({}, asks(are_apart=True), True),
        ({"workers": 3}, asks(are_apart=True), False),  # what hosts average together goes through the stub
        ({"workers": 3}, asks(), True),
        ({"codec": "int8"}, asks(are_apart=True), False),
        ({"workers": 3, "pace": parse_pace("async")}, asks(are_apart=True), True),
        ({"workers": 3, "servers": 1}, asks(are_apart=True), True),
    ],
)
def test_a_worker_on_coordinators_host_may_take_its_proxys_place_unless_hosts_average_together(
    job: dict[str, object], asked: RemoteProcessId, may: bool
) -> None:
    assert may_settle(asked, Job(name="test", **job)) is may  # type: ignore[arg-type]


@pytest.mark.parametrize("pid", [os.getpid(), os.getppid()], ids=["it", "another"])
def test_a_place_is_handed_only_to_the_process_that_asked_for_it(pid: int) -> None:
    address = b"\0paceline-test-" + os.urandom(8).hex().encode()
    with socket.socket(socket.AF_UNIX) as endpoint, open(os.devnull) as file:
        endpoint.bind(address)
        endpoint.listen(1)
        sock = prepare_to_leave(asks(pid=pid, endpoint=address), b"setup", (file.fileno(),) * 3)
        came, _ = endpoint.accept()
        with came:
            if pid != os.getpid():
                assert sock is None
                assert came.recv(1) == b""
                return
            assert sock is not None
            said, descriptors = Channel(came).receive()
            assert (said, len(descriptors)) == (messages.AdoptWorker(b"setup"), 3)
            sock.close()
            for descriptor in descriptors:
                os.close(descriptor)


@pytest.mark.parametrize("endpoint", [b"\0nobody-listens", b"/no/such/file", b"x" * 200, b""])
def test_a_worker_that_cannot_be_reached_keeps_its_proxy(endpoint: bytes) -> None:
    assert prepare_to_leave(asks(endpoint=endpoint), b"setup", ()) is None
