"""Claims about listening ports, and about what is logged of strangers."""

from __future__ import annotations

import socket

import pytest

from paceline.errors import HostError
from paceline.network.listener import MAX_LOGS_PER_WINDOW, RefusalLogLimiter, open_listening_socket, reserve_port


def test_reserved_port_serves_successive_listeners() -> None:
    with reserve_port("127.0.0.1") as held:
        port = held.getsockname()[1]
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port), 1.0)  # nobody is let in before somebody listens
        for _ in range(2):
            listens = open_listening_socket("127.0.0.1", port, reuse_port=True)
            one, other = socket.create_connection(("127.0.0.1", port), 1.0), listens.accept()[0]
            assert one.getsockname() == other.getpeername()
            for sock in (one, other, listens):
                sock.close()


def test_reserved_port_is_exclusive() -> None:
    with reserve_port("127.0.0.1") as held:
        port = held.getsockname()[1]
        with pytest.raises(HostError, match=f"127.0.0.1 port {port} is in use"):
            open_listening_socket("127.0.0.1", port)
        with pytest.raises(HostError, match=f"127.0.0.1 port {port} is in use"):
            reserve_port("127.0.0.1", port)


def test_nonlocal_address_is_refused() -> None:
    with pytest.raises(HostError, match="this machine has no address"):
        reserve_port("192.0.2.77")


def test_refusal_is_logged_at_once_then_every_ten_seconds() -> None:
    refusals = RefusalLogLimiter()
    assert refusals.should_log(0.0, "no certificate")
    assert refusals.should_log(0.1, "another job")
    assert not any(refusals.should_log(0.2, "no certificate") for _ in range(1000))
    assert refusals.should_log(10.0, "no certificate")


def test_refusal_log_is_bounded_with_many_reasons() -> None:
    refusals = RefusalLogLimiter()
    assert sum(refusals.should_log(n / 1000, f"it began with {n}") for n in range(5000)) == MAX_LOGS_PER_WINDOW
    assert refusals.should_log(20.0, "no certificate")
