"""Claims about codecs: what they leave out is bounded, and with feedback nothing is lost. The oracle is arithmetic."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline.config import CODECS
from paceline.hosts.codecs import integers
from paceline.hosts.codecs.codec import Codec, ErrorFeedback
from paceline.hosts.codecs.codec_registry import make_codec
from paceline.hosts.codecs.integers import BLOCK_SIZE, INT2_LARGE_LEVEL, INT2_SMALL_LEVEL
from paceline.hosts.codecs.used_blocks import UsedBlocks

NAMES = [name for name in CODECS if name != "none"]
# How much of a value is left out, at most, in parts of the largest of its block.
MAX_ERROR = {"bf16": 2**-8, "int8": 0.5 / 127, "int4": 0.5 / 7}
COUNTS = st.integers(1, 3 * BLOCK_SIZE + 1)


@pytest.fixture(params=["compiled", "by torch"], autouse=True, scope="module")
def _codec_backend(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "by torch":
            patch.setattr(integers, "native", None)
        elif integers.native is None:
            pytest.skip("nothing is compiled here")
        yield


def codec_of(name: str) -> Codec:
    codec = make_codec(name)
    assert codec is not None
    return codec


def gradient(count: int, seed: int) -> torch.Tensor:
    """Of many magnitudes, with some zeros."""
    own = torch.Generator().manual_seed(seed)
    values = torch.randn(count, generator=own) * 10 ** (4 * torch.rand(count, generator=own) - 8)
    return values * (torch.rand(count, generator=own) > 0.1)


def round_trip(codec: Codec, values: torch.Tensor) -> torch.Tensor:
    data, decoded = torch.zeros(codec.encoded_size_bytes(len(values)), dtype=torch.uint8), torch.empty_like(values)
    codec.encode(values, data)
    codec.decode(data, decoded)
    return decoded


@given(count=COUNTS, seed=st.integers(0, 99))
@pytest.mark.parametrize("name", MAX_ERROR)
def test_error_is_bounded_relative_to_block_maximum(name: str, count: int, seed: int) -> None:
    values = gradient(count, seed)
    decoded = round_trip(codec_of(name), values)
    for block, wrong in zip(values.split(BLOCK_SIZE), (decoded - values).split(BLOCK_SIZE), strict=True):
        assert wrong.abs().max() <= MAX_ERROR[name] * block.abs().max() * (1 + 1e-5)


@given(count=COUNTS, seed=st.integers(0, 99))
def test_two_bit_codec_encodes_sign_and_magnitude(count: int, seed: int) -> None:
    values = gradient(count, seed)
    decoded = round_trip(codec_of("int2"), values)
    for block, decoded_block in zip(values.split(BLOCK_SIZE), decoded.split(BLOCK_SIZE), strict=True):
        scaled = block / block.abs().mean().clamp_min(1e-30)
        large = scaled.abs() > (INT2_SMALL_LEVEL + INT2_LARGE_LEVEL) / 2
        wanted = (
            torch.where(large, INT2_LARGE_LEVEL, INT2_SMALL_LEVEL) * torch.where(scaled > 0, 1, -1) * block.abs().mean()
        )
        assert decoded_block.tolist() == pytest.approx(wanted.tolist(), rel=1e-5)


@pytest.mark.parametrize("name", NAMES)
def test_zeros_stay_zeros(name: str) -> None:
    assert not round_trip(codec_of(name), torch.zeros(BLOCK_SIZE + 3)).any()


@pytest.mark.parametrize(("name", "times"), [("bf16", 2.0), ("int8", 3.7), ("int4", 7.1), ("int2", 12.8)])
def test_compression_ratio(name: str, times: float) -> None:
    assert 4 * 2**20 / codec_of(name).encoded_size_bytes(2**20) == pytest.approx(times, rel=0.02)


@given(data=st.data(), count=COUNTS)
@pytest.mark.parametrize("name", NAMES)
def test_any_bytes_of_right_length_decode(name: str, data: st.DataObject, count: int) -> None:
    codec = codec_of(name)
    size = codec.encoded_size_bytes(count)
    encoded = torch.frombuffer(bytearray(data.draw(st.binary(min_size=size, max_size=size))), dtype=torch.uint8)
    guarded = torch.full((count + 2,), 7.0)
    codec.decode(encoded, guarded[1:-1])
    assert guarded[0] == guarded[-1] == 7.0


@pytest.mark.sampled
@pytest.mark.skipif(integers.native is None, reason="nothing is compiled here")
@given(count=COUNTS, seed=st.integers(0, 99))
@pytest.mark.parametrize("name", NAMES)
def test_native_codec_matches_torch(name: str, count: int, seed: int) -> None:
    """Who decodes comes to the same bits on any host. Who encodes need not: of two bits the mean has another order."""
    codec, results = codec_of(name), []
    for native in (None, integers.native):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(integers, "native", native)
            feedback, decoded = ErrorFeedback(codec, count), torch.zeros(count)
            for number in (1, 2):
                feedback.encode(gradient(count, seed + number), number, decoded)
                feedback.commit_residual(number)
            both = feedback.encoded_gradient if not results else results[0][0]
            again = torch.zeros(count)
            codec.decode(both, again)
            results.append((feedback.encoded_gradient, decoded, again))
    (data, decoded, again), (others, others_decoded, others_again) = results
    assert torch.equal(again, others_again)
    if name != "int2":
        assert torch.equal(data, others)
        assert torch.equal(decoded, others_decoded)


# --- feedback ---


@pytest.mark.slow
@pytest.mark.sampled
@given(count=COUNTS, seed=st.integers(0, 99), fates=st.lists(st.sampled_from(["counts", "twice", "void"]), min_size=1))
@pytest.mark.parametrize("name", NAMES)
def test_decoded_plus_residual_equals_input(name: str, count: int, seed: int, fates: list[str]) -> None:
    """Of gradients that counted: one may have been sent before it was final, and one may not count."""
    feedback, decoded = ErrorFeedback(codec_of(name), count), torch.zeros(count)
    decoded_sum, input_sum = torch.zeros(count, dtype=torch.float64), torch.zeros(count, dtype=torch.float64)
    for number, fate in enumerate(fates, 1):
        values = gradient(count, seed + number)
        if fate == "twice":
            feedback.encode(values * 3 + 1, number, decoded)
        feedback.encode(values, number, decoded)
        if fate != "void":
            feedback.commit_residual(number)
            decoded_sum, input_sum = decoded_sum + decoded, input_sum + values
    size = input_sum.abs().max().item() + decoded_sum.abs().max().item()
    assert torch.allclose(decoded_sum + feedback.residual, input_sum, rtol=0, atol=1e-6 * size * len(fates))


# --- blocks of zeros ---


def used_rows_gradient(seed: int, fraction: float) -> torch.Tensor:
    """The rows are not aligned with the blocks, and the last block is short."""
    is_used = torch.rand(41, 1, generator=torch.Generator().manual_seed(seed)) < fraction
    return torch.where(is_used, gradient(4100, seed).view(41, 100), 0.0).flatten()


@pytest.mark.parametrize("name", NAMES)
def test_unused_rows_stay_zeros_and_keep_their_residual(name: str) -> None:
    codec = codec_of(name)
    feedback = ErrorFeedback(codec, 4100)
    lost = torch.zeros(4100)
    for step, fraction in enumerate((0.2, 1.0, 0.0, 0.2, 0.2), 1):
        values = used_rows_gradient(step, fraction)
        feedback.encode_used(used_rows_gradient(99, 0.3), step, torch.zeros(4100))  # not the final gradient
        decoded = torch.zeros(4100)
        packed = feedback.encode_used(values, step, decoded)
        feedback.commit_residual(step)
        lost += values - decoded
        assert (packed is None) == (fraction == 1)
        if packed is not None:
            received = torch.ones(4100)
            codec.decode_used(*UsedBlocks.unpack(packed, 4100), received)
            assert torch.equal(received, decoded)
            assert len(packed) < (0.02 + 3 * fraction) * codec.encoded_size_bytes(4100)
    assert torch.allclose(feedback.residual, lost, rtol=0, atol=1e-9)
