"""At the endpoint: whatever strangers do there, links go on, memory does not grow, and it is told once in words."""

from __future__ import annotations

import random
import re
import socket
import ssl
import struct
import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from paceline.errors import HostError
from paceline.network import handshake, tls, wire
from paceline.network.connect import connect
from paceline.network.link import Disconnected, PeerConnected
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.link_session import VERSION, Hello, PeerIdentity, Refused
from tests.support.hosts.link_pair import JOB, KEY, OTHER_KEY, WAIT_S, LinkPair, LinkSide, Push, payload

MAX_BYTES = 64 * 2**20
HELLO = Hello(JOB, PeerIdentity(7, "exchange"), b"s" * 16, 1, 0, 0, False)


def connect_plain(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), WAIT_S)


def connect_tls(port: int, context: ssl.SSLContext) -> ssl.SSLSocket:
    return context.wrap_socket(connect_plain(port), server_hostname=tls.SERVER_NAME)


def read_until_closed(sock: socket.socket) -> bytes:
    """All that it says until it hangs up."""
    received = b""
    with suppress(OSError), sock:
        while part := sock.recv(4096):
            received += part
    return received


def client_with_wrong_key(port: int) -> None:
    with pytest.raises(ssl.SSLError):
        connect_tls(port, TlsCredentials.issue(OTHER_KEY).client_context)


def client_without_verification(port: int) -> None:
    context = TlsCredentials.issue(OTHER_KEY).client_context
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    read_until_closed(connect_tls(port, context))


def client_without_certificate(port: int) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    read_until_closed(connect_tls(port, context))


def client_of_other_job(port: int) -> None:
    sock = connect_tls(port, TlsCredentials.issue(KEY).client_context)
    sock.sendall(handshake.encode(msgspec.structs.replace(HELLO, job_name="else")))
    assert b"the peer belongs to job 'else', this process to job" in read_until_closed(sock)


def client_of_other_version(port: int) -> None:
    sock = connect_tls(port, TlsCredentials.issue(KEY).client_context)
    sock.sendall(preamble(version=VERSION + 1))
    magic, version = struct.unpack_from("<4sH", read_until_closed(sock))
    assert (magic, version) == (handshake.MAGIC, VERSION)


def client_sending_noise(port: int) -> None:
    sock = connect_plain(port)
    with suppress(OSError):
        sock.sendall(random.Random(7).randbytes(3000))
    read_until_closed(sock)


def client_sending_http(port: int) -> None:
    sock = connect_plain(port)
    sock.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
    read_until_closed(sock)


def client_hanging_up(port: int) -> None:
    connect_plain(port).close()


def client_with_endless_hello(port: int) -> None:
    """A ClientHello that claims 128 KiB, in records as TLS has them, and most of it."""
    claimed = b"\x01" + (2**17 - 1).to_bytes(3, "big") + b"\x03\x03" + bytes(32) + b"\x00"
    rest = bytes(2**17)
    stream = claimed + rest[: 110_000 - len(claimed)]
    with connect_plain(port) as sock, suppress(OSError):
        for start in range(0, len(stream), 16_000):
            part = stream[start : start + 16_000]
            sock.sendall(b"\x16\x03\x01" + len(part).to_bytes(2, "big") + part)
        read_until_closed(sock)


def client_with_4_gb_handshake(port: int) -> None:
    sock = connect_tls(port, TlsCredentials.issue(KEY).client_context)
    sock.sendall(preamble(length=2**32 - 1))
    read_until_closed(sock)


def client_with_invalid_hello(port: int) -> None:
    sock = connect_tls(port, TlsCredentials.issue(KEY).client_context)
    sock.sendall(handshake.encode(Refused("you")))
    read_until_closed(sock)


def preamble(version: int = VERSION, length: int = 0) -> bytes:
    head = struct.pack("<4sHHI", handshake.MAGIC, version, 0, length)
    return head + zlib.crc32(head).to_bytes(4, "little")


def memory_usage(field: str) -> int:
    """VmRSS, or VmHWM: the most since ``reset_peak_memory``."""
    found = re.search(rf"{field}:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found
    return int(found[1]) * 1024


def reset_peak_memory() -> int:
    Path("/proc/self/clear_refs").write_text("5")
    return memory_usage("VmRSS")


def assert_link_unaffected(pair: LinkPair) -> None:
    """The link that was there before has heard nothing of it."""
    push = Push(1, 100_000)
    pair.near.send(push, payload(push), WAIT_S)
    pair.near.flush(WAIT_S)
    assert pair.server.take(1) == [push]
    assert pair.server.other == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stranger", "says"),
    [
        (client_with_wrong_key, "another job key"),
        (client_without_verification, "another job key"),
        (client_without_certificate, "the peer has no job key"),
        (client_of_other_job, "the peer belongs to job 'else', this process to job '20261121-train'"),
        (
            client_of_other_version,
            f"the peer has version {VERSION + 1} of paceline's protocol, this process has {VERSION}",
        ),
        (client_sending_noise, "TLS"),
        (client_sending_http, "the peer speaks HTTP"),
        (client_hanging_up, "the peer closed the connection"),
        (client_with_endless_hello, "the peer sent more than 64 KiB before the handshake was finished"),
        (client_with_4_gb_handshake, "the peer announced a handshake of 4294967295 bytes; the limit is 4096"),
        (client_with_invalid_hello, "the peer sent Refused instead of Hello"),
    ],
)
def test_invalid_client_is_rejected_and_reported_once(stranger: Callable[[int], None], says: str) -> None:
    with LinkPair() as pair:
        pair.join()
        before = reset_peak_memory()
        for _ in range(3):
            stranger(pair.listener.port)
        line = pair.refusal()
        assert re.fullmatch(r"refused 127\.0\.0\.1:\d+: .*", line)
        assert says in line
        assert_link_unaffected(pair)
        connect(LinkSide(2).end, ("127.0.0.1", pair.listener.port), WAIT_S).close()
        assert memory_usage("VmHWM") - before < MAX_BYTES
        assert pair.listener.num_refused == 3
        assert pair.num_unread_refusals == 0


@pytest.mark.slow
def test_slow_connections_do_not_block_valid_clients() -> None:
    with LinkPair() as pair:
        pair.join()
        before = reset_peak_memory()
        slow = [connect_plain(pair.listener.port) for _ in range(2000)]
        for sock in slow[::2]:
            with suppress(OSError):
                sock.send(b"\x16")
        assert_link_unaffected(pair)
        connect(LinkSide(2).end, ("127.0.0.1", pair.listener.port), WAIT_S).close()
        assert "more than 64 concurrent unfinished handshakes" in pair.refusal()
        assert memory_usage("VmHWM") - before < MAX_BYTES
        assert pair.listener.num_refused >= 2000 - 64
        assert pair.num_unread_refusals <= 2  # those that hung up are another kind
        for sock in slow:
            sock.close()


def test_silent_client_is_dropped_after_5_seconds() -> None:
    class Clock:
        now_s = 100.0

    with LinkPair(clock=lambda: Clock.now_s) as pair, connect_plain(pair.listener.port) as silent:
        client_sending_http(pair.listener.port)  # when this one has been refused the other one has been accepted
        assert "HTTP" in pair.refusal()
        Clock.now_s += 4.9
        client_sending_http(pair.listener.port)
        assert pair.listener.num_refused == 2
        Clock.now_s += 0.2
        client_sending_http(pair.listener.port)
        assert "the peer did not finish the handshake within 5 s" in pair.refusal()
        assert read_until_closed(silent) == b""


@pytest.mark.parametrize(
    ("head", "says"),
    [
        ({"payload": 2**63}, "a payload of 9223372036854775808 bytes is over the limit of 16777216"),
        ({"body": 2**32 - 1}, "a message of 4294967295 bytes is over the limit of 16777216"),
        ({"number": 2**63}, "message 9223372036854775808 came after message 0"),
        (
            {"kind": wire.HEARTBEAT, "number": 0, "acknowledged": 2**63},
            "the peer acknowledges message 9223372036854775808; the last one written is 0",
        ),
        ({"magic": b"HTTP"}, "a frame begins with b'HTTP', not b'PCLK'"),
        ({"kind": 9}, "unknown frame: kind 9"),
    ],
)
def test_oversized_length_is_rejected_before_allocation(head: dict[str, object], says: str) -> None:
    with LinkPair() as pair:
        pair.join()
        before = reset_peak_memory()
        context = TlsCredentials.issue(KEY).client_context
        lanes = [connect_with_handshake(connect_tls(pair.listener.port, context), number) for number in range(2)]
        link = pair.server.event(PeerConnected).link
        lanes[0].sendall(header(**head))  # type: ignore[arg-type]
        assert says in pair.server.event(Disconnected).reason
        assert memory_usage("VmHWM") - before < MAX_BYTES
        assert_link_unaffected(pair)
        link.close()
        for lane in lanes:
            lane.close()


def test_unencrypted_bytes_break_connection_with_reason() -> None:
    with LinkPair() as pair:
        context = TlsCredentials.issue(KEY).client_context
        lanes = [connect_with_handshake(connect_tls(pair.listener.port, context), number) for number in range(2)]
        link = pair.server.event(PeerConnected).link
        socket.socket.sendall(lanes[0], b"\x17\x03\x03\x00\x40" + bytes(64))  # a record of application data
        assert pair.server.event(Disconnected).reason == "encrypted data is damaged, or does not come from the peer"
        link.close()
        for lane in lanes:
            lane.close()


def connect_with_handshake(sock: ssl.SSLSocket, lane: int) -> ssl.SSLSocket:
    """As one of the two connections of HELLO's session."""
    sock.sendall(handshake.encode(msgspec.structs.replace(HELLO, direction=lane)))
    sock.recv(handshake.parse_body_size(sock.recv(handshake.PREAMBLE_BYTES)))
    return sock


def header(
    magic: bytes = wire.MAGIC,
    kind: int = wire.MESSAGE,
    body: int = 0,
    payload: int = 0,
    number: int = 1,
    acknowledged: int = 0,
) -> bytes:
    head = struct.pack("<4sBBHIIQQQQ", magic, kind, 0, 0, body, 0, payload, number, acknowledged, 0)
    return head + zlib.crc32(head).to_bytes(4, "little")


def test_version_mismatch_reports_both_versions() -> None:
    with socket.create_server(("127.0.0.1", 0)) as endpoint:

        def answer() -> None:
            sock, _ = endpoint.accept()
            with TlsCredentials.issue(KEY).server_context.wrap_socket(sock, server_side=True) as wrapped:
                wrapped.recv(4096)
                wrapped.sendall(preamble(version=VERSION + 1))

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(
            HostError, match=f"the peer has version {VERSION + 1} of paceline's protocol, this process has {VERSION}"
        ):
            connect(LinkSide(1).end, ("127.0.0.1", endpoint.getsockname()[1]), WAIT_S)
        thread.join(WAIT_S)
