"""A worker closes every connection that a party's processes have made with it, whenever they come."""

import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from queue import SimpleQueue

import pytest

from paceline.core.memory.channel import Closed
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.party_channels import LocalSockets, PartyLine
from paceline.extensions.columns.party_connection import PartyConnection
from paceline.network.listener import hold
from paceline.network.remote_tensor_channel import Address
from paceline.network.tensor_channel import TensorHeader

WAY = LocalSockets("secret")
HERE = party_messages.encode(party_messages.PartyDescription("weather", -1, [], [], "open", False, start_s=100.0))


@pytest.fixture
def address() -> Iterator[Address]:
    with hold("127.0.0.1") as held:
        yield held.getsockname()


def worker(address: Address, say: Callable[[str], None] = print) -> PartyConnection:
    welcome = party_messages.PartyWelcome("weather", "run", "launch", [address[1]])
    return PartyConnection(welcome, WAY, address, say, nullcontext)


def come(address: Address) -> PartyLine:
    """What a party's process does until the worker has introduced itself."""
    line = WAY.reach(address, 10.0)
    assert line.receive()[0].order == party_messages.WELCOME
    return line


def introduce(line: PartyLine) -> PartyLine:
    line.send(TensorHeader(0, 0, 1, order=party_messages.HERE, told=HERE))
    return line


def assert_was_left(line: PartyLine) -> None:
    with pytest.raises(Closed):
        line.receive()
    assert line.peer_left
    line.close()


def test_connection_is_closed_that_was_replaced_before_its_loss_was_noticed(address: Address) -> None:
    is_back = threading.Event()
    connection = worker(address, lambda text: is_back.set())
    first = introduce(come(address))
    connection.wait()
    second = introduce(come(address))
    assert is_back.wait(60)
    connection.close()
    assert_was_left(first)
    assert_was_left(second)


def test_connection_is_closed_that_is_completed_after_the_worker_has_left(address: Address) -> None:
    connection = worker(address)
    line = come(address)
    connection.close()
    assert_was_left(introduce(line))


def test_lost_party_has_the_time_that_its_start_takes(address: Address) -> None:
    said: SimpleQueue[str] = SimpleQueue()
    connection = worker(address, said.put)
    lost = introduce(come(address))
    connection.wait()
    asking = threading.Thread(
        target=connection.ask, args=(party_messages.ROWS, party_messages.AskedRows([])), daemon=True
    )
    asking.start()
    lost.receive()
    lost.close()
    assert said.get(timeout=60) == "party weather is lost; the run waits 260 s for it"
    back = introduce(come(address))
    note, _ = back.receive()
    back.send(TensorHeader(note.call, 0, 1, order=party_messages.ANSWERED))
    asking.join(60)
    assert not asking.is_alive()
    connection.close()
    back.close()
