"""Claims about messages on a blocking socket."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from paceline.system.socket_frames import receive_frame, send_frame


def test_messages_of_any_size_arrive_whole_and_in_order() -> None:
    messages = [b"", b"a\nb", bytes(range(256)) * 8192, b"last"]
    sender, receiver = socket.socketpair()
    with ThreadPoolExecutor(1) as thread, sender, receiver:
        thread.submit(lambda: [send_frame(sender, message) for message in messages])
        assert [bytes(receive_frame(receiver)) for _ in messages] == messages


@pytest.mark.parametrize("sent", [b"", b"\5\0\0", (5).to_bytes(8, "little") + b"abc"])
def test_a_connection_that_closes_before_the_end_of_a_message_raises(sent: bytes) -> None:
    sender, receiver = socket.socketpair()
    with sender:
        sender.sendall(sent)
    with receiver, pytest.raises(ConnectionError, match="closed"):
        receive_frame(receiver)


def test_a_message_above_the_limit_is_refused() -> None:
    sender, receiver = socket.socketpair()
    with sender, receiver:
        send_frame(sender, b"1234")
        send_frame(sender, b"12345")
        assert receive_frame(receiver, max_bytes=4) == b"1234"
        with pytest.raises(ConnectionError, match="5 bytes"):
            receive_frame(receiver, max_bytes=4)
