"""Channels: messages in order, descriptors with the message they were sent with, and a clear end."""

from __future__ import annotations

import array
import os
import random
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from paceline.core.memory.channel import Channel, ChannelClosedError
from paceline.protocol import messages
from paceline.protocol.frame import FrameError, encode
from paceline.system.system_calls import memfd_create

Pair = tuple[Channel, Channel]


@pytest.fixture
def slot_views() -> Iterator[Pair]:
    left, right = Channel.pair()
    yield left, right
    left.close()
    right.close()


def make_tagged_fd(number: int) -> int:
    """A descriptor of a file that holds this number."""
    fd = memfd_create("marked")
    os.write(fd, number.to_bytes(8, "little"))
    return fd


def read_tag_and_close(fd: int) -> int:
    """The number in the file; closes it."""
    number = int.from_bytes(os.pread(fd, 8, 0), "little")
    os.close(fd)
    return number


def num_open_fds() -> int:
    return len(os.listdir("/proc/self/fd"))


def test_messages_arrive_in_order(slot_views: Pair) -> None:
    left, right = slot_views
    sent = [messages.ValuesLogged(number, {"a": float(number)}) for number in range(50)]
    for message in sent:
        left.send(message)
    assert [right.receive() for _ in sent] == [(message, ()) for message in sent]


def test_directions_are_independent(slot_views: Pair) -> None:
    left, right = slot_views
    left.send(messages.StopProcess("from the left"))
    right.send(messages.StopProcess("from the right"))
    assert left.receive()[0] == messages.StopProcess("from the right")
    assert right.receive()[0] == messages.StopProcess("from the left")


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("drained", [False, True])
def test_descriptors_arrive_with_matching_message(slot_views: Pair, seed: int, drained: bool) -> None:
    """Small and large messages, with none to sixteen descriptors, all sent before or while the first is read."""
    left, right = slot_views
    random_ = random.Random(seed)
    plan = [(random_.choice((0, 1, 500, 70_000)), random_.choice((0, 0, 1, 3, 16))) for _ in range(60)]

    def send() -> None:
        for number, (size, count) in enumerate(plan):
            fds = tuple(make_tagged_fd(number * 100 + place) for place in range(count))
            left.send(messages.MemoryGranted(number, count, "", bytes(size)), fds)
            for fd in fds:
                os.close(fd)

    sender = threading.Thread(target=send)
    sender.start()
    got: list[tuple[Any, tuple[int, ...]]] = []
    while len(got) < len(plan):
        got += right.receive_available() if drained else [right.receive()]
    sender.join()
    for number, ((size, count), (message, fds)) in enumerate(zip(plan, got, strict=True)):
        assert message == messages.MemoryGranted(number, count, "", bytes(size))
        assert [read_tag_and_close(fd) for fd in fds] == [number * 100 + place for place in range(count)]


def test_sender_and_receiver_own_separate_descriptors(slot_views: Pair) -> None:
    left, right = slot_views
    sent_fd = make_tagged_fd(7)
    left.send(messages.ScriptFinished(), (sent_fd,))
    _, (received_fd,) = right.receive()
    assert received_fd != sent_fd
    assert not os.get_inheritable(received_fd)
    assert (read_tag_and_close(sent_fd), read_tag_and_close(received_fd)) == (7, 7)


def test_message_larger_than_socket_buffer_is_sent_whole(slot_views: Pair) -> None:
    left, right = slot_views
    large = messages.StepMetrics(os.urandom(5_000_000))
    fd = make_tagged_fd(3)
    sender = threading.Thread(target=left.send, args=(large, (fd,)))
    sender.start()
    message, (received_fd,) = right.receive()
    sender.join()
    assert message == large
    assert read_tag_and_close(received_fd) == 3
    os.close(fd)


def test_message_sent_before_close_is_received(slot_views: Pair) -> None:
    left, right = slot_views
    left.send(messages.ScriptFinished())
    left.send(messages.StopProcess("bye"))
    left.close()
    assert right.receive()[0] == messages.ScriptFinished()
    assert right.receive()[0] == messages.StopProcess("bye")
    with pytest.raises(ChannelClosedError):
        right.receive()


@pytest.mark.parametrize("ask", [Channel.receive, Channel.receive_available])
def test_receive_from_closed_peer_raises_closed(slot_views: Pair, ask: Any) -> None:
    left, right = slot_views
    left.close()
    with pytest.raises(ChannelClosedError):
        ask(right)


def test_send_to_closed_peer_raises_closed(slot_views: Pair) -> None:
    left, right = slot_views
    right.close()
    fd = make_tagged_fd(1)
    with pytest.raises(ChannelClosedError):
        left.send(messages.StopProcess("now"), (fd,))
    with pytest.raises(ChannelClosedError):
        left.send(messages.StopProcess("now"))
    os.close(fd)


def test_blocked_send_raises_when_peer_closes(slot_views: Pair) -> None:
    left, right = slot_views
    caught: list[BaseException] = []

    def send() -> None:
        try:
            while True:
                left.send(messages.StepMetrics(bytes(30_000)))
        except ChannelClosedError as error:
            caught.append(error)

    sender = threading.Thread(target=send)
    sender.start()
    right._read_socket()  # it has begun
    right.close()
    sender.join()
    assert len(caught) == 1


def test_truncated_message_raises_closed(slot_views: Pair) -> None:
    left, right = slot_views
    left._sock.sendall(encode(messages.StopProcess("never to be finished"))[:-3])
    left.close()
    with pytest.raises(ChannelClosedError):
        right.receive()


def test_unclaimed_descriptors_are_closed_with_channel() -> None:
    before = num_open_fds()
    left, right = Channel.pair()
    fd = make_tagged_fd(1)
    for _ in range(10):
        left.send(messages.ScriptFinished(), (fd, fd, fd))
    os.close(fd)
    _, sent_fd = right.receive()
    right._read_socket()
    left.close()
    right.close()
    for fd in sent_fd:
        os.close(fd)
    assert num_open_fds() == before


def test_missing_descriptors_raise_frame_error(slot_views: Pair) -> None:
    left, right = slot_views
    left._sock.sendall(encode(messages.ScriptFinished(), 2))
    with pytest.raises(FrameError, match="Finished claims 2 descriptors, 0 came"):
        right.receive()


def test_garbage_raises_frame_error(slot_views: Pair) -> None:
    left, right = slot_views
    left._sock.sendall(b"GET / HTTP/1.1\r\n")
    with pytest.raises(FrameError, match="the peer is not paceline"):
        right.receive()


def test_received_descriptors_are_not_inheritable(slot_views: Pair) -> None:
    left, right = slot_views
    fd = make_tagged_fd(5)
    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [fd]))
    left._sock.sendmsg([encode(messages.ScriptFinished(), 1)], [rights])
    os.close(fd)
    _, (received_fd,) = right.receive()
    assert not os.get_inheritable(received_fd)
    os.close(received_fd)
