"""Claims about the options of TCP sockets."""

from __future__ import annotations

import socket
import struct

import pytest

from paceline.system.operating_system import IS_LINUX
from paceline.system.tcp_options import acknowledge_now


def count_sent_segments(sock: socket.socket) -> int:
    """Returns ``tcpi_segs_out``."""
    return struct.unpack("=136xI", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 140))[0]


@pytest.mark.skipif(not IS_LINUX, reason="only Linux has TCP_QUICKACK")
def test_delayed_acknowledgement_is_sent_at_once() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        receiver, _ = server.accept()
        with receiver:
            receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            num_segments = count_sent_segments(receiver)
            sender.sendall(b"!")
            receiver.recv(1)
            acknowledge_now(receiver)
            assert count_sent_segments(receiver) > num_segments
