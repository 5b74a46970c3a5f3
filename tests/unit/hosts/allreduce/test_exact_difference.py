"""The difference from an approximate copy gives the exact bits, or is refused."""

from __future__ import annotations

import zlib

import pytest
import torch

from paceline.hosts.allreduce.exact_difference import apply_difference, encode_difference, split_into_chunks


def random_weights(numel: int = 10_000, seed: int = 0) -> torch.Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def test_difference_restores_any_bits_from_any_copy() -> None:
    special = torch.tensor([0.0, -0.0, 1e-42, torch.inf, -torch.inf, torch.nan, 3e38, -1.0])
    exact, approximate = torch.cartesian_prod(special, special).T.contiguous()
    assert apply_difference(encode_difference(exact, approximate), approximate)
    assert torch.equal(approximate.view(torch.int32), exact.view(torch.int32))


def test_difference_ignores_sign_of_zeros_in_copy() -> None:
    values = torch.zeros(10_000)
    assert apply_difference(encode_difference(random_weights(), -values), values)
    assert torch.equal(values, random_weights())


def test_difference_from_close_copy_has_under_half_of_bytes() -> None:
    exact = random_weights()
    assert len(encode_difference(exact, exact + 1e-4 * random_weights(seed=1))) < 0.5 * exact.nbytes


@pytest.mark.parametrize("damage", ["other values", "cut", "empty", "noise", "too long"])
def test_wrong_difference_is_refused_and_changes_nothing(damage: str) -> None:
    values = random_weights(seed=1)
    right = encode_difference(random_weights(), values)
    data = {
        "other values": encode_difference(random_weights(), random_weights(seed=2)),
        "cut": right[:-100],
        "empty": b"",
        "noise": right[::-1],
        "too long": right[:4] + zlib.compress(bytes(1 << 22)),
    }[damage]
    assert not apply_difference(data, values)
    assert torch.equal(values, random_weights(seed=1))


def test_chunks_cover_only_float32_vectors() -> None:
    vectors = {"bfloat16": torch.ones(5, dtype=torch.bfloat16), "float32": random_weights(300_000)}
    assert torch.equal(torch.cat(split_into_chunks(vectors)), vectors["float32"])
