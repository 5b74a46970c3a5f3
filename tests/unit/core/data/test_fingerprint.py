"""Claims about telling whether two workers read the same data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    random_split,
)

from paceline.core.data.fingerprint import fingerprint_of_batch, fingerprint_of_loader, rounded_fingerprint_of_batch


def random_dataset(
    seed: int, *, size: tuple[int, ...] = (1000, 3), dtype: torch.dtype = torch.float32
) -> TensorDataset:
    generator = torch.Generator().manual_seed(seed)
    return TensorDataset(torch.randn(size, generator=generator).mul(100).to(dtype), torch.arange(size[0]))


def split(seed: int) -> Any:
    return random_split(random_dataset(0), [900, 100], torch.Generator().manual_seed(seed))[0]


class IndexDataset(Dataset[int]):
    def __init__(self, length: int) -> None:
        self._length = length

    def __getitem__(self, number: int) -> int:
        raise AssertionError("no sample is to be read for it")

    def __len__(self) -> int:
        return self._length


class LabelledDataset(IndexDataset):
    def __init__(self, names: str) -> None:
        super().__init__(len(names))
        self.labels = {name: number for number, name in enumerate(names)}


def loader_with_sampler(seed: int, kind: type = np.ndarray) -> DataLoader[Any]:
    order = np.random.default_rng(seed).permutation(1000)
    return DataLoader(
        random_dataset(0), batch_size=4, sampler=SubsetRandomSampler(order if kind is np.ndarray else order.tolist())
    )


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        raise AssertionError("no sample is to be read for it")

    def __len__(self) -> int:
        raise OSError("not known")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (random_dataset(0), random_dataset(1)),
        (random_dataset(0, size=(7,)), random_dataset(1, size=(7,))),
        (random_dataset(0, dtype=torch.int64), random_dataset(0)),
        (random_dataset(0), random_dataset(0, size=(1001, 3))),
        (split(0), split(1)),
        (Subset(random_dataset(0), range(9)), Subset(random_dataset(1), range(9))),
        (ConcatDataset([random_dataset(0), random_dataset(1)]), ConcatDataset([random_dataset(0), random_dataset(2)])),
        (IndexDataset(5), IndexDataset(6)),
        (LabelledDataset("abc"), LabelledDataset("acb")),
    ],
)
def test_fingerprint_differs_for_different_data(one: Any, other: Any) -> None:
    assert fingerprint_of_loader(DataLoader(one, batch_size=4)) != fingerprint_of_loader(
        DataLoader(other, batch_size=4)
    )


def test_fingerprint_differs_for_different_sampler_indices() -> None:
    for kind in (np.ndarray, list):
        assert (
            fingerprint_of_loader(loader_with_sampler(0, kind))
            == fingerprint_of_loader(loader_with_sampler(0, kind))
            != fingerprint_of_loader(loader_with_sampler(1, kind))
        )
    assert fingerprint_of_loader(DataLoader(random_dataset(0), sampler=[1, 2])) != fingerprint_of_loader(
        DataLoader(random_dataset(0), sampler=[2, 1])
    )


@pytest.mark.parametrize(
    "make",
    [
        lambda: random_dataset(3),
        lambda: random_dataset(3, dtype=torch.complex64),
        lambda: random_dataset(3, dtype=torch.bool),
        lambda: random_dataset(3, size=(0, 4)),
        lambda: TensorDataset(torch.eye(5).to_sparse()),
        lambda: split(3),
        lambda: IndexDataset(1 << 40),
        lambda: LabelledDataset("abc"),
        Stream,
    ],
)
def test_fingerprint_is_equal_for_same_data(make: Any) -> None:
    assert fingerprint_of_loader(DataLoader(make(), batch_size=4)) == fingerprint_of_loader(
        DataLoader(make(), batch_size=4)
    )
    assert fingerprint_of_loader([make()]) == fingerprint_of_loader([make()])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_last_bit_does_not_change_fingerprints_between_machines(dtype: torch.dtype) -> None:
    local = torch.arange(1, 13, dtype=dtype).view(4, 3)
    remote = torch.nextafter(local, local + 1)
    assert fingerprint_of_batch([local]) != fingerprint_of_batch([remote])
    assert rounded_fingerprint_of_batch([local]) == rounded_fingerprint_of_batch([remote])
    assert rounded_fingerprint_of_batch([local]) != rounded_fingerprint_of_batch([local + 1])
    assert len({fingerprint_of_loader(DataLoader(TensorDataset(data))) for data in (local, remote)}) == 1
