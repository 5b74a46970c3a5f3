"""Frames: what goes in comes out however it is cut, and nothing else that arrives does any harm."""

from __future__ import annotations

import itertools
import random
import struct
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.protocol import frame, messages
from paceline.protocol.frame import MAGIC, MAX_BODY_BYTES, PROTOCOL_VERSION, FrameDecoder, FrameError, encode
from tests.support.example_messages import EXAMPLES, WIRE

HEADER = struct.Struct("<4sHHI")
TEXT = st.text(max_size=20)
NUMBER = st.integers(0, 2**40)
FLOAT = st.floats(allow_nan=False)
DATA = st.binary(max_size=200)
MESSAGES: st.SearchStrategy[Any] = st.one_of(
    st.builds(messages.RequestMemory, NUMBER, TEXT, DATA, NUMBER, TEXT),
    st.builds(messages.MemoryGranted, NUMBER, NUMBER, TEXT, DATA),
    st.builds(messages.StepMetrics, DATA),
    st.builds(messages.ValuesLogged, NUMBER, st.dictionaries(TEXT, FLOAT, max_size=4)),
    st.builds(messages.EpochValuesLogged, NUMBER, st.none() | FLOAT, NUMBER, st.dictionaries(TEXT, FLOAT, max_size=4)),
    st.builds(messages.EpochStarted, NUMBER, NUMBER, st.none() | NUMBER),
    st.builds(messages.TrainingEnded, TEXT),
    st.builds(messages.ProcessFailed, TEXT, TEXT, TEXT, TEXT, TEXT),
    st.builds(messages.ScriptFinished),
    st.builds(messages.StopProcess, TEXT),
    st.builds(messages.ForkProcess, TEXT, NUMBER, DATA),
    st.builds(messages.ProcessForked, TEXT, NUMBER, NUMBER),
    st.builds(messages.ProcessExited, TEXT, NUMBER, NUMBER, st.integers(-64, 255)),
    st.builds(messages.ForkserverReady, st.dictionaries(TEXT, TEXT, max_size=3)),
)
STREAMS = st.lists(st.tuples(MESSAGES, st.integers(0, 16)), max_size=8)


def make_frame(
    body: bytes, *, magic: bytes = MAGIC, version: int = PROTOCOL_VERSION, length: int | None = None
) -> bytes:
    return HEADER.pack(magic, version, 0, len(body) if length is None else length) + body


def chunks(data: bytes, cuts: list[int]) -> list[bytes]:
    places = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [data[start:stop] for start, stop in itertools.pairwise(places)]


def feed_chunks(decoder: FrameDecoder, parts: list[bytes]) -> list[tuple[Any, int]]:
    return [message for part in parts for message in decoder.feed(part)]


def assert_harmless(decoder: FrameDecoder, data: bytes) -> None:
    """It may be refused or be a message of ours; anything else is a defect."""
    try:
        for message, _ in decoder.feed(data):
            assert isinstance(message, messages.Message)
    except FrameError:
        return
    assert len(decoder._buffer) < HEADER.size + MAX_BODY_BYTES


@pytest.mark.slow
@settings(max_examples=75)
@given(STREAMS, st.lists(st.integers(0, 10**6), max_size=20))
def test_messages_survive_any_chunking(stream: list[tuple[Any, int]], cuts: list[int]) -> None:
    data = b"".join(encode(message, descriptors) for message, descriptors in stream)
    assert feed_chunks(FrameDecoder(), chunks(data, cuts)) == stream


def test_messages_survive_byte_by_byte() -> None:
    stream = [(messages.StopProcess("now"), 0), (messages.MemoryGranted(1, 2, "copy", b"\0" * 99), 1)]
    data = b"".join(encode(*pair) for pair in stream)
    assert feed_chunks(FrameDecoder(), [data[place : place + 1] for place in range(len(data))]) == stream


@given(MESSAGES, st.integers(0, 10**6))
def test_decoder_buffers_only_incomplete_frame(message: Any, cut: int) -> None:
    data = encode(message)
    decoder = FrameDecoder()
    part = data[: cut % len(data)]
    assert decoder.feed(data + part) == [(message, 0)]
    assert bytes(decoder._buffer) == part
    assert decoder.feed(data[len(part) :]) == [(message, 0)]
    assert not decoder._buffer


def test_message_tags_are_unique() -> None:
    kinds = messages.AnyMessage.__args__
    tags = [kind.__struct_config__.tag for kind in kinds]
    assert len(set(tags)) == len(tags)


@pytest.mark.parametrize(("message", "body"), WIRE, ids=lambda value: type(value).__name__)
def test_wire_tags_and_fields_are_stable(message: Any, body: list[Any]) -> None:
    assert encode(message, 3) == HEADER.pack(b"PCLN", 1, 3, len(msgspec.msgpack.encode(body))) + msgspec.msgpack.encode(
        body
    )


# --- what is not ours ---


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_single_bit_flip_is_refused_or_harmless(message: Any) -> None:
    data = encode(message)
    for place, bit in itertools.product(range(len(data)), range(8)):
        flipped = bytearray(data)
        flipped[place] ^= 1 << bit
        assert_harmless(FrameDecoder(), bytes(flipped))


@settings(max_examples=50)
@given(STREAMS.filter(bool), st.lists(st.tuples(st.integers(0, 10**9), st.integers(1, 255)), min_size=1, max_size=5))
def test_bit_flips_in_stream_are_refused_or_harmless(
    stream: list[tuple[Any, int]], flips: list[tuple[int, int]]
) -> None:
    data = bytearray(b"".join(encode(*pair) for pair in stream))
    for place, bits in flips:
        data[place % len(data)] ^= bits
    assert_harmless(FrameDecoder(), bytes(data))


@pytest.mark.slow
@settings(max_examples=100)
@given(STREAMS.filter(bool), st.integers(0, 10**9))
def test_truncated_stream_yields_complete_frames_and_waits(stream: list[tuple[Any, int]], cut: int) -> None:
    data = b"".join(encode(*pair) for pair in stream)
    part = data[: cut % len(data)]
    whole = feed_chunks(FrameDecoder(), [part])
    assert whole == stream[: len(whole)]
    assert len(b"".join(encode(*pair) for pair in stream[: len(whole) + 1])) > len(part)


@settings(max_examples=250)
@given(st.binary(max_size=100))
def test_noise_is_refused_or_waits_for_more(data: bytes) -> None:
    assert_harmless(FrameDecoder(), data)


@pytest.mark.slow
@settings(max_examples=500)
@given(st.binary(max_size=60))
def test_noise_in_valid_frame_is_refused_or_decoded(body: bytes) -> None:
    assert_harmless(FrameDecoder(), make_frame(body))


VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=3)
    | st.binary(max_size=3),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=2), inner, max_size=3),
    max_leaves=8,
)


@pytest.mark.long
@settings(max_examples=125)
@given(st.integers(-1, 15), st.lists(VALUES, max_size=6))
def test_foreign_msgpack_in_valid_frame_is_refused_or_decoded(tag: int, fields: list[Any]) -> None:
    assert_harmless(FrameDecoder(), make_frame(msgspec.msgpack.encode([tag, *fields])))


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\xc0", id="nil"),
        pytest.param(b"\x90", id="no tag"),
        pytest.param(b"\x91\x63", id="a tag nobody has"),
        pytest.param(b"\x92\x09\xa2\xff\xfe", id="text that is no UTF-8"),
        pytest.param(b"\x93\x04\x01\x81\xa1\xff\xcb" + bytes(8), id="a key that is no UTF-8"),
        pytest.param(b"\x93\x09\xa1a" + b"\x91" * 1_000_000 + b"\xc0", id="nested deeper than any stack"),
        pytest.param(b"\x93\x04\x01\xdf\xff\xff\xff\xff", id="a map that claims four billion entries"),
        pytest.param(b"\xdd\xff\xff\xff\xff\x09\xa1a", id="an array that claims four billion items"),
        pytest.param(b"\x92\x03\xc6\xff\xff\xff\xff", id="data that claims four billion bytes"),
        pytest.param(b"\x91\x08" + b"\x91\x08", id="something behind the message"),
    ],
)
def test_invalid_body_raises_frame_error(body: bytes) -> None:
    with pytest.raises(FrameError):
        FrameDecoder().feed(make_frame(body))


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (make_frame(b"", magic=b"HTTP"), "b'HTTP', not b'PCLN'"),
        (make_frame(b"", version=2), "version 2 of the protocol, this is 1"),
        (
            make_frame(b"", length=MAX_BODY_BYTES + 1),
            f"claims {MAX_BODY_BYTES + 1} bytes; the limit is {MAX_BODY_BYTES}",
        ),
        (make_frame(b"", length=2**32 - 1), f"claims {2**32 - 1} bytes"),
    ],
)
def test_bad_header_is_refused_before_body(data: bytes, says: str) -> None:
    decoder = FrameDecoder()
    assert decoder.feed(data[:-1]) == []
    with pytest.raises(FrameError) as caught:
        decoder.feed(data[-1:])
    assert says in str(caught.value)
    assert len(decoder._buffer) <= HEADER.size


def test_length_at_limit_is_accepted() -> None:
    decoder = FrameDecoder()
    assert decoder.feed(make_frame(b"", length=MAX_BODY_BYTES)) == []


def test_oversized_message_is_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frame, "MAX_BODY_BYTES", 100)
    assert encode(messages.StepMetrics(bytes(90)))
    with pytest.raises(FrameError, match="a StepMetrics of 104 bytes is over the limit of 100"):
        encode(messages.StepMetrics(bytes(100)))


def test_long_stream_does_not_grow_decoder() -> None:
    decoder, random_ = FrameDecoder(), random.Random(1)
    data = encode(messages.StepMetrics(random_.randbytes(300))) * 500
    taken = 0
    for part in chunks(data, [random_.randrange(len(data)) for _ in range(1500)]):
        taken += len(decoder.feed(part))
        assert len(decoder._buffer) < 400
    assert taken == 500
