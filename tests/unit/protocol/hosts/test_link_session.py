"""Links: whatever is lost, repeated or cut, each message is taken once and in order, and nothing else is believed."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.protocol.hosts.link_session import (
    ExistingSession,
    HeartbeatTimer,
    Hello,
    LinkLimits,
    LinkProtocolError,
    PeerIdentity,
    ReceiveWindow,
    SendWindow,
    SessionLostError,
    refusal_reason,
    retry_delay_s,
    validate_hello,
)

# What may happen to a session: a message is sent, written, arrives, arrives twice; an acknowledgement is written,
# arrives; the connection is cut, and what was under way is lost.
LINK_EVENTS = st.lists(
    st.sampled_from(["send", "send", "write", "write", "write", "arrive", "arrive", "repeat", "tell", "hear", "cut"]),
    max_size=300,
)


class Wire:
    """One direction of a session, and what is under way in both."""

    def __init__(self) -> None:
        self.out: SendWindow[int] = SendWindow(max_bytes=100, max_messages=8)
        self.incoming = ReceiveWindow()
        self.under_way: list[tuple[int, int]] = []
        self.acks_in_flight: list[int] = []
        self.sent, self.taken, self.freed = [0], [0], [0]

    def apply_event(self, what: str) -> None:
        match what:
            case "send" if self.out.has_capacity(20):
                number = self.out.add(self.sent[-1] + 1, 20)
                assert number == self.sent[-1] + 1
                self.sent.append(number)
            case "write" if (written := self.out.take_next_to_write()) is not None:
                self.under_way.append(written)
            case "arrive" | "repeat" if self.under_way:
                number, message = self.under_way[0] if what == "repeat" else self.under_way.pop(0)
                if self.incoming.is_new(number):
                    self.incoming.record_received(number, 20)
                    self.taken.append(message)
                else:
                    self.incoming.record_duplicate()
            case "tell":
                self.acks_in_flight.append(self.incoming.take_seq_to_acknowledge())
            case "hear" if self.acks_in_flight:
                self.freed += self.out.acknowledge(self.acks_in_flight.pop(0))
            case "cut":
                self.under_way, self.acks_in_flight = [], []
                self.freed += self.out.resume(self.incoming.received_seq)
                self.incoming.resume()
        assert len(self.sent) - 1 - self.out.acked_seq <= 5  # of 20 bytes each, in a window of 100
        assert self.out.unacked_bytes == 20 * (self.out.last_seq - self.out.acked_seq)


@settings(max_examples=125)
@given(LINK_EVENTS)
def test_messages_are_delivered_once_in_order_under_faults(happenings: list[str]) -> None:
    wire = Wire()
    for what in happenings:
        wire.apply_event(what)
        assert wire.taken == wire.sent[: len(wire.taken)]
        assert wire.freed == wire.taken[: len(wire.freed)], "a message was let go that the peer does not have"
    for what in ["cut", *["write", "arrive"] * 8, "tell", "hear"]:
        wire.apply_event(what)
    assert wire.taken == wire.freed == wire.sent, "what was sent has not come through in the quiet phase"


@given(LINK_EVENTS, st.integers(1, 5))
def test_ack_of_unsent_message_is_rejected(happenings: list[str], beyond: int) -> None:
    wire = Wire()
    written = 0
    for what in happenings:
        wire.apply_event(what)
        written = max([written, *[number for number, _ in wire.under_way]])
    with pytest.raises(LinkProtocolError):
        wire.out.acknowledge(max(written, wire.incoming.received_seq) + beyond)


def test_sequence_gap_breaks_connection() -> None:
    incoming = ReceiveWindow()
    incoming.record_received(1, 0)
    with pytest.raises(LinkProtocolError, match="message 3 came after message 1"):
        incoming.is_new(3)


def test_peer_with_lost_state_ends_session() -> None:
    out: SendWindow[str] = SendWindow(100, 8)
    for text in "abc":
        out.add(text, 1)
        out.take_next_to_write()
    assert out.acknowledge(2) == ["a", "b"]
    with pytest.raises(SessionLostError, match="has messages up to 1, and had acknowledged 2"):
        out.resume(1)
    with pytest.raises(SessionLostError, match="has messages up to 9; the last one written is 3"):
        out.resume(9)


def test_message_larger_than_window_is_sent_alone() -> None:
    out: SendWindow[str] = SendWindow(100, 8)
    assert out.has_capacity(1000)
    out.add("large", 1000)
    assert not out.has_capacity(0)
    out.take_next_to_write()
    out.acknowledge(1)
    assert out.has_capacity(1000)


def test_duplicate_is_acknowledged_again() -> None:
    incoming = ReceiveWindow()
    incoming.record_received(1, 10)
    assert incoming.is_ack_due(100, 1)
    assert incoming.take_seq_to_acknowledge() == 1
    assert not incoming.is_ack_due(100, 1)
    assert not incoming.is_new(1)
    incoming.record_duplicate()
    assert incoming.is_ack_due(100, 1)


def test_ack_is_resent_after_reconnect() -> None:
    incoming = ReceiveWindow()
    incoming.record_received(1, 10)
    incoming.take_seq_to_acknowledge()
    incoming.resume()
    assert incoming.is_ack_due(100, 1)


def test_ack_of_large_data_is_not_delayed() -> None:
    incoming = ReceiveWindow()
    for number in range(1, 4):
        incoming.record_received(number, 10)
    assert incoming.is_ack_due(30, 100)
    assert incoming.is_ack_due(100, 3)
    assert not incoming.is_ack_due(31, 4)


def test_silence_counts_from_receive_and_heartbeat_from_send() -> None:
    pulse = HeartbeatTimer(LinkLimits(heartbeat_interval_s=1, silence_timeout_s=3), 10.0)
    assert pulse.next_heartbeat_in_s(10.5) == 0.5
    pulse.on_sent(10.5)
    assert pulse.next_heartbeat_in_s(11.5) == 0
    assert pulse.silence_s_if_timed_out(12.9) is None
    assert pulse.silence_s_if_timed_out(13.0) == 3
    pulse.on_received(13.0)
    assert pulse.silence_s_if_timed_out(15.9) is None


def test_reconnect_starts_at_once_then_backs_off() -> None:
    longest = [retry_delay_s(attempt, 1.0) for attempt in range(1, 2000)]
    assert longest[:4] == [0.0, 0.05, 0.1, 0.2]
    assert longest == sorted(longest)
    assert max(longest) == 2.0
    assert retry_delay_s(3, 0.0) == 0.05


def hello(**changes: Any) -> Hello:
    first = Hello(
        job_name="a",
        peer=PeerIdentity(1, "exchange", 2),
        session_id=b"s" * 16,
        attempt=1,
        direction=0,
        received_seq=0,
        is_reconnect=False,
    )
    return msgspec.structs.replace(first, **changes)


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"session_id": b"short"}, "a session has 5 bytes; it must have 16"),
        ({"direction": 2}, "direction 2; it must be 0 or 1"),
        ({"received_seq": -1}, "out of range"),
        ({"attempt": 2**63}, "out of range"),
        ({"peer": PeerIdentity(-1, "exchange")}, "out of range"),
        ({"peer": PeerIdentity(1, "")}, "a role that is no word"),
        ({"peer": PeerIdentity(1, "x" * 65)}, "a role that is no word"),
        ({"peer": PeerIdentity(1, "a\nb")}, "a role that is no word"),
    ],
)
def test_invalid_hello_is_rejected_with_reason(changes: dict[str, Any], says: str) -> None:
    assert says in (validate_hello(hello(**changes)) or "")


def test_valid_hello_is_admitted() -> None:
    assert validate_hello(hello()) is None
    assert refusal_reason(hello(), "a", None) is None


KNOWN_SESSION = ExistingSession(b"s" * 16, PeerIdentity(1, "exchange", 2))


@pytest.mark.parametrize(
    ("changes", "known", "says"),
    [
        ({}, KNOWN_SESSION, None),
        ({"is_reconnect": True}, KNOWN_SESSION, None),
        ({"session_id": b"n" * 16}, KNOWN_SESSION, None),
        ({"peer": PeerIdentity(1, "exchange", 3), "session_id": b"n" * 16}, KNOWN_SESSION, None),
        ({"job_name": "b"}, KNOWN_SESSION, "the peer belongs to job 'b', this process to job 'a'"),
        ({"is_reconnect": True}, None, "the session is unknown here"),
        ({"is_reconnect": True, "session_id": b"n" * 16}, KNOWN_SESSION, "the session is unknown here"),
        (
            {"peer": PeerIdentity(1, "exchange", 1)},
            KNOWN_SESSION,
            "exchange 1 (restart 1) has been replaced by exchange 1 (restart 2)",
        ),
        (
            {"peer": PeerIdentity(1, "exchange", 1)},
            dataclasses.replace(KNOWN_SESSION, session_id=b"o" * 16),
            "replaced by exchange 1 (restart 2)",
        ),
    ],
)
def test_admission_rules(changes: dict[str, Any], known: ExistingSession | None, says: str | None) -> None:
    answer = refusal_reason(hello(**changes), "a", known)
    assert answer is None if says is None else says in (answer or "")
