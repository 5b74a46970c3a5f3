"""Batches as bytes: what comes back is what was sent, and bytes from elsewhere are refused."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.memory.batch_serialization import decode_batch, encode_batch
from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.errors import ConfigError

TENSORS = st.builds(
    lambda dtype, shape: (torch.arange(int(np.prod(shape)), dtype=torch.int64) % 2).to(dtype).view(shape),
    st.sampled_from(list(DTYPES_BY_NAME.values())),
    st.lists(st.integers(0, 3), max_size=3).map(tuple),
)
LEAVES = TENSORS | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False) | st.text() | st.binary() | st.none()
BATCHES = st.recursive(
    LEAVES | st.booleans(),
    lambda inner: st.lists(inner, max_size=3) | st.tuples(inner, inner) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


def batches_equal(a: Any, b: Any) -> bool:
    if type(a) is not type(b):
        return False
    if isinstance(a, torch.Tensor):
        return a.dtype == b.dtype and torch.equal(a, b)
    if isinstance(a, tuple | list):
        return len(a) == len(b) and all(map(batches_equal, a, b))
    if isinstance(a, dict):
        return list(a) == list(b) and all(batches_equal(a[key], b[key]) for key in a)
    return bool(a == b)


@given(BATCHES)
def test_batch_round_trips(batch: Any) -> None:
    assert batches_equal(decode_batch(bytearray(encode_batch(batch))), batch)


def test_numpy_arrays_round_trip() -> None:
    sent = {"x": np.arange(6.0).reshape(2, 3), "n": np.float32(2.5)}
    back = decode_batch(bytearray(encode_batch(sent)))
    assert isinstance(back["x"], np.ndarray)
    assert np.array_equal(back["x"], sent["x"])
    assert back["n"] == np.float32(2.5)


def test_transposed_tensor_is_sent_by_value() -> None:
    batch = torch.arange(6).view(2, 3).t()
    assert torch.equal(decode_batch(bytearray(encode_batch(batch))), batch)


def test_unserializable_value_is_named() -> None:
    with pytest.raises(ConfigError, match="has a value of type set, which --data served cannot send"):
        encode_batch([torch.zeros(1), {1, 2}])


@given(BATCHES, st.data())
def test_corrupt_bytes_are_rejected_or_decode_to_batch(batch: Any, data: st.DataObject) -> None:
    encoded = bytearray(encode_batch(batch))
    place = data.draw(st.integers(0, len(encoded) - 1))
    encoded[place] ^= data.draw(st.integers(1, 255))
    kept = data.draw(st.integers(0, len(encoded)))
    try:
        decode_batch(encoded[:kept])
    except ValueError:
        return


@pytest.mark.parametrize(
    "structure", [{"a": 1}, ["d", [{"a": 1}, 2]], ["d", [["l", 1], 2]], ["d", [["a", ["T", 0]], 2]]]
)
def test_invalid_batch_content_is_rejected(structure: Any) -> None:
    head = msgspec.msgpack.encode((structure, [("uint8", (1,))]))
    with pytest.raises(ValueError, match="an unknown structure"):
        decode_batch(bytearray(len(head).to_bytes(4, "little") + head + b"\x01"))
