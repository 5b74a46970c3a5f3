"""How many samples are in a batch, whatever it is made of."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from paceline.core.data.sample_count import count_collated_samples, count_samples
from paceline.errors import ConfigError

Pair = namedtuple("Pair", "x y")


@dataclass
class Batch:
    name: str
    x: Any


class SlottedBatch:
    __slots__ = ("x",)


FIVE_SAMPLES = torch.zeros(5, 3)


@pytest.mark.parametrize(
    ("batch", "samples"),
    [
        pytest.param(FIVE_SAMPLES, 5, id="a tensor"),
        pytest.param((FIVE_SAMPLES, torch.zeros(5)), 5, id="a pair"),
        pytest.param([FIVE_SAMPLES, torch.zeros(7)], 5, id="the first counts"),
        pytest.param({"x": FIVE_SAMPLES}, 5, id="a mapping"),
        pytest.param(
            {"id": ["a", "b"], "n": 3, "x": {"tokens": FIVE_SAMPLES}}, 5, id="texts and numbers are passed over"
        ),
        pytest.param(Pair(x=FIVE_SAMPLES, y=None), 5, id="a named tuple"),
        pytest.param(Batch("train", FIVE_SAMPLES), 5, id="a dataclass"),
        pytest.param(SimpleNamespace(meta=SimpleNamespace(x=FIVE_SAMPLES)), 5, id="objects in objects"),
        pytest.param([[[[FIVE_SAMPLES]]]], 5, id="four levels down"),
        pytest.param((torch.tensor(3.0), FIVE_SAMPLES), 5, id="a scalar has no samples"),
        pytest.param((np.float32(3.0), np.zeros((4, 2))), 4, id="arrays"),
        pytest.param(torch.zeros(0, 3), 0, id="an empty batch has none"),
        pytest.param((torch.zeros(40, 10, 3), torch.zeros(10, 1)), 10, id="sequences with time first"),
        pytest.param((torch.zeros(40, 10), torch.zeros(10), torch.zeros(10, 2)), 10, id="tokens with time first"),
        pytest.param((torch.zeros(40, 10, 3), torch.zeros(40, 10)), 40, id="a target for each time"),
        pytest.param((torch.zeros(8, 3, 32, 32), torch.zeros(3, 4)), 8, id="images with three boxes"),
        pytest.param((torch.zeros(8, 1), torch.zeros(1)), 8, id="a number beside the samples"),
        pytest.param(FIVE_SAMPLES.to_sparse(), 5, id="a sparse tensor"),
        pytest.param([torch.zeros(3, 8, 8), torch.zeros(3, 9, 9)], 3, id="a list of images counts its first"),
    ],
)
def test_count_is_first_dimension_of_first_tensor(batch: Any, samples: int) -> None:
    found = count_samples(batch)
    assert found == samples
    assert type(found) is int


@pytest.mark.parametrize(
    ("batch", "kind"),
    [
        (["a", "b"], "list"),
        ("text", "str"),
        (b"data", "bytes"),
        (7, "int"),
        (None, "NoneType"),
        (torch.tensor(1.0), "Tensor"),
        ({}, "dict"),
        ([[[[[FIVE_SAMPLES]]]]], "list"),
        (SlottedBatch(), "SlottedBatch"),
        (iter([FIVE_SAMPLES]), "list_iterator"),
    ],
)
def test_uncountable_batch_is_rejected_with_fix(batch: Any, kind: str) -> None:
    with pytest.raises(ConfigError) as caught:
        count_samples(batch)
    assert caught.value.what.startswith(f"cannot tell how many samples a batch of type {kind} has: ")
    assert ("count=len" if hasattr(batch, "__len__") else "count=lambda") in caught.value.fix


def test_self_referential_batch_is_rejected() -> None:
    batch: list[Any] = []
    batch.append(batch)
    with pytest.raises(ConfigError):
        count_samples(batch)


def test_counting_does_not_consume_iterator() -> None:
    drawn = iter([FIVE_SAMPLES])
    with pytest.raises(ConfigError):
        count_samples((drawn,))
    assert next(drawn) is FIVE_SAMPLES


@pytest.mark.parametrize(
    ("batch", "samples"),
    [
        pytest.param((torch.zeros(5, 3), torch.zeros(5)), 5, id="three samples were dropped"),
        pytest.param({"x": torch.zeros(5, 3), "name": "a"}, 5, id="in a mapping"),
        pytest.param((torch.zeros(8, 3), torch.zeros(8)), 8, id="none were dropped"),
        pytest.param((torch.zeros(5, 8), torch.zeros(5, 8)), 8, id="sequences with time first"),
        pytest.param([torch.zeros(3, 9, 9) for _ in range(8)], 8, id="a list of images"),
        pytest.param((torch.zeros(70, 3), torch.zeros(4, 2)), 8, id="graphs"),
        pytest.param((torch.zeros(70, 3), torch.zeros(70)), 8, id="several rows for each sample"),
        pytest.param(["a", "b"], 8, id="texts"),
        pytest.param((torch.zeros(0, 3), torch.zeros(0)), 8, id="an empty batch"),
    ],
)
def test_samples_dropped_by_collate_do_not_count(batch: Any, samples: int) -> None:
    """Of the 8 samples that the sampler has drawn."""
    assert count_collated_samples(batch, 8) == samples
