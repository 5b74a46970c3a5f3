"""Claims about telling whether a resumed script has the data of its checkpoint."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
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

from paceline.core.data.data_summary import summarize
from paceline.protocol.data_changes import DataChange, DataSummary, compare_data

X = torch.randn(1000, 5, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
ORDER = torch.randperm(1000, generator=torch.Generator().manual_seed(1))


class Own(Dataset[Any]):
    def __init__(self, length: int, **attributes: Any) -> None:
        vars(self).update(attributes, length=length)

    def __len__(self) -> int:
        return self.length  # type: ignore[attr-defined, no-any-return]

    def __getitem__(self, number: int) -> Any:
        raise AssertionError("no sample is to be read")


class Stream(IterableDataset[Any]):
    def __init__(self, files: list[str], batches: int = 9) -> None:
        self.files, self.batches = files, batches

    def __len__(self) -> int:
        return self.batches

    def __iter__(self) -> Iterator[Any]:
        raise AssertionError("no sample is to be read")


def rows(chosen: Any = slice(None), scale: float = 1.0) -> TensorDataset:
    return TensorDataset(X[chosen] * scale, Y[chosen])


def split(samples: int = 1000, seed: int = 0) -> Any:
    return random_split(rows(slice(samples)), [0.8, 0.2], torch.Generator().manual_seed(seed))[0]


def directory(numbers: Any, root: str = "/data", size: int = 224) -> Own:
    samples = [(Path(root, f"{number}.png"), number % 2) for number in numbers]
    return Own(len(samples), samples=samples, size=(size, size), classes=["cat", "dog"])


def change(old: Any, new: Any) -> DataChange | None:
    old, new = (DataLoader(one, batch_size=4) if isinstance(one, Dataset) else one for one in (old, new))
    saved = msgspec.json.decode(msgspec.json.encode(summarize(old)), type=DataSummary)
    return compare_data(saved, summarize(new))


SAME: dict[str, Callable[[], tuple[Any, Any]]] = {
    "batch size": lambda: (DataLoader(split(), 4, True), DataLoader(split(), 32, True, num_workers=1, drop_last=True)),
    "rounding": lambda: (rows(), rows(scale=1 + 1e-6)),
    "other root and image size": lambda: (directory(range(99)), directory(range(99), "/scratch/7", 128)),
    "unused rows": lambda: (Subset(rows(slice(900)), range(500)), Subset(rows(), range(500))),
    "listed batches": lambda: (list(DataLoader(rows(), 4)), list(DataLoader(rows(), 50))),
    "time first": lambda: tuple([*ORDER.view(size, -1).t().split(5)] for size in (4, 50)),
    "stored batches": lambda: tuple(SimpleNamespace(batches=[*DataLoader(rows(), size)]) for size in (4, 50)),
    "range": lambda: (range(0, 1000, 4), range(0, 1000, 50)),
    "stream": lambda: (Stream(["a", "b"], 9), Stream(["a", "b"], 3)),
    "generator": lambda: (iter([X]), iter([X])),
    "NaN": lambda: (rows(scale=float("nan")), rows(scale=float("nan"))),
    "sparse": lambda: (TensorDataset(torch.eye(5).to_sparse()), TensorDataset(torch.eye(5).to_sparse())),
    "empty": lambda: (rows(slice(0)), rows(slice(0))),
    "huge": lambda: (Own(1 << 40), Own(1 << 40)),
    "objects": lambda: (Own(3, items=[object()] * 3), Own(3, items=[object()] * 3)),
}
OTHER_SPLIT: dict[str, Callable[[], tuple[Any, Any]]] = {
    "grown and split": lambda: (split(900), split(910)),
    "seed": lambda: (split(), split(seed=1)),
    "tensors": lambda: (rows(ORDER[:800]), rows(ORDER[200:])),
    "grown tensors": lambda: (rows(slice(800)), rows(ORDER[:810])),
    "smaller share": lambda: (Subset(rows(), range(800)), Subset(rows(), range(700))),
    "order under a split": lambda: (Subset(rows(), range(800)), Subset(rows(ORDER), range(800))),
    "split under a transform": lambda: (Own(800, inner=split()), Own(800, inner=split(seed=1))),
    "concatenated": lambda: (ConcatDataset([rows(), split()]), ConcatDataset([rows(), split(seed=1)])),
    "sampler": lambda: tuple(
        DataLoader(rows(), 4, sampler=SubsetRandomSampler(chosen.tolist())) for chosen in (ORDER[:800], ORDER[200:])
    ),
    "loader in a prefetcher": lambda: tuple(SimpleNamespace(loader=DataLoader(split(seed=seed))) for seed in (0, 1)),
    "files": lambda: (directory(range(99)), directory(range(1, 100))),
    "arrays": lambda: (Own(500, x=X[:500].numpy()), Own(500, x=X[500:].numpy())),
    "texts": lambda: (Own(3, texts=["a", "b", "c"]), Own(3, texts=["a", "d", "c"])),
    "encodings": lambda: tuple(Own(50, encodings={"ids": ORDER[at:][:150].view(50, 3).tolist()}) for at in (0, 3)),
    "stream": lambda: (Stream(["a", "b"]), Stream(["c", "a"])),
    "listed batches": lambda: (list(DataLoader(rows(), 8)), list(DataLoader(rows(ORDER), 8))),
}
HARMLESS: dict[str, Callable[[], tuple[Any, Any]]] = {
    "has 810 samples instead of 800": lambda: (rows(slice(800)), rows(slice(810))),
    "has 900 samples instead of 800": lambda: (Subset(rows(), range(800)), Subset(rows(), range(900))),
    "has 6 samples instead of 5": lambda: (Own(5), Own(6)),
    "has other values in dataset.tensors.0": lambda: (rows(), rows(scale=2.0)),
    "has a SequentialSampler instead of a RandomSampler": lambda: (DataLoader(rows(), 4, True), DataLoader(rows(), 4)),
}


@pytest.mark.parametrize("name", SAME)
def test_the_same_samples_are_no_change(name: str) -> None:
    assert change(*SAME[name]()) is None


@pytest.mark.parametrize("name", OTHER_SPLIT)
def test_samples_in_other_positions_are_another_split(name: str) -> None:
    found = change(*OTHER_SPLIT[name]())
    assert found is not None
    assert found.is_other_split


@pytest.mark.parametrize("what", HARMLESS)
def test_other_changes_are_only_named(what: str) -> None:
    assert change(*HARMLESS[what]()) == DataChange(what)


@pytest.mark.slow
def test_rows_of_a_data_frame_are_compared_by_position() -> None:
    frame = pytest.importorskip("pandas").DataFrame({"text": [f"row {n}" for n in range(99)], "value": X[:99, 0]})
    assert change(Own(99, frame=frame), Own(99, frame=frame.set_index(frame.index + 5))) is None
    assert change(Own(99, frame=frame), Own(99, frame=frame[::-1])) == change(split(), split(seed=1))


def test_a_summary_draws_no_random_number() -> None:
    loader = DataLoader(split(), 4, shuffle=True)
    before = torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()
    summarize(loader)
    assert (torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()) == before
