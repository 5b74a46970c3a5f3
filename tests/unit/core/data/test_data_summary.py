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

from paceline.core.data.data_summary import summarize_loader
from paceline.protocol.data_changes import DataSummary, compare_data_summaries

X = torch.randn(1000, 5, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
ORDER = torch.randperm(1000, generator=torch.Generator().manual_seed(1))


class CustomDataset(Dataset[Any]):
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


def make_dataset(chosen: Any = slice(None), scale: float = 1.0) -> TensorDataset:
    return TensorDataset(X[chosen] * scale, Y[chosen])


def make_split(samples: int = 1000, seed: int = 0) -> Any:
    return random_split(make_dataset(slice(samples)), [0.8, 0.2], torch.Generator().manual_seed(seed))[0]


def make_image_folder(numbers: Any, root: str = "/data", size: int = 224) -> CustomDataset:
    samples = [(Path(root, f"{number}.png"), number % 2) for number in numbers]
    return CustomDataset(len(samples), samples=samples, size=(size, size), classes=["cat", "dog"])


def detect_change(old: Any, new: Any) -> str:
    old, new = (DataLoader(one, batch_size=4) if isinstance(one, Dataset) else one for one in (old, new))
    saved = msgspec.json.decode(msgspec.json.encode(summarize_loader(old)), type=DataSummary)
    return compare_data_summaries(saved, summarize_loader(new))


SAME: dict[str, Callable[[], tuple[Any, Any]]] = {
    "batch size": lambda: (
        DataLoader(make_split(), 4, True),
        DataLoader(make_split(), 32, True, num_workers=1, drop_last=True),
    ),
    "sampler": lambda: (DataLoader(make_dataset(), 4, True), DataLoader(make_dataset(), 4)),
    "cache": lambda: tuple(CustomDataset(1000, x=X, cache=cache) for cache in ([None] * 1000, [*X])),
    "data set of batches": lambda: tuple(DataLoader(CustomDataset(1000 // size), None) for size in (4, 50)),
    "rounding": lambda: (make_dataset(), make_dataset(scale=1 + 1e-6)),
    "other root and image size": lambda: (
        make_image_folder(range(99)),
        make_image_folder(range(99), "/scratch/7", 128),
    ),
    "unused rows": lambda: (Subset(make_dataset(slice(900)), range(500)), Subset(make_dataset(), range(500))),
    "listed batches": lambda: (list(DataLoader(make_dataset(), 4)), list(DataLoader(make_dataset(), 50))),
    "time first": lambda: tuple([*ORDER.view(size, -1).t().split(5)] for size in (4, 50)),
    "stored batches": lambda: tuple(SimpleNamespace(batches=[*DataLoader(make_dataset(), size)]) for size in (4, 50)),
    "range": lambda: (range(0, 1000, 4), range(0, 1000, 50)),
    "stream": lambda: (Stream(["a", "b"], 9), Stream(["a", "b"], 3)),
    "generator": lambda: (iter([X]), iter([X])),
    "NaN": lambda: (make_dataset(scale=float("nan")), make_dataset(scale=float("nan"))),
    "sparse": lambda: (TensorDataset(torch.eye(5).to_sparse()), TensorDataset(torch.eye(5).to_sparse())),
    "empty": lambda: (make_dataset(slice(0)), make_dataset(slice(0))),
    "huge": lambda: (CustomDataset(1 << 40), CustomDataset(1 << 40)),
    "objects": lambda: (CustomDataset(3, items=[object()] * 3), CustomDataset(3, items=[object()] * 3)),
}
CHANGED: dict[str, Callable[[], tuple[Any, Any]]] = {
    "grown and split": lambda: (make_split(900), make_split(910)),
    "seed": lambda: (make_split(), make_split(seed=1)),
    "tensors": lambda: (make_dataset(ORDER[:800]), make_dataset(ORDER[200:])),
    "grown tensors": lambda: (make_dataset(slice(800)), make_dataset(ORDER[:810])),
    "smaller share": lambda: (Subset(make_dataset(), range(800)), Subset(make_dataset(), range(700))),
    "order under a split": lambda: (Subset(make_dataset(), range(800)), Subset(make_dataset(ORDER), range(800))),
    "split under a transform": lambda: (
        CustomDataset(800, inner=make_split()),
        CustomDataset(800, inner=make_split(seed=1)),
    ),
    "concatenated": lambda: (
        ConcatDataset([make_dataset(), make_split()]),
        ConcatDataset([make_dataset(), make_split(seed=1)]),
    ),
    "sampler": lambda: tuple(
        DataLoader(make_dataset(), 4, sampler=SubsetRandomSampler(chosen.tolist()))
        for chosen in (ORDER[:800], ORDER[200:])
    ),
    "loader in a prefetcher": lambda: tuple(
        SimpleNamespace(loader=DataLoader(make_split(seed=seed))) for seed in (0, 1)
    ),
    "files": lambda: (make_image_folder(range(99)), make_image_folder(range(1, 100))),
    "arrays": lambda: (CustomDataset(500, x=X[:500].numpy()), CustomDataset(500, x=X[500:].numpy())),
    "texts": lambda: (CustomDataset(3, texts=["a", "b", "c"]), CustomDataset(3, texts=["a", "d", "c"])),
    "encodings": lambda: tuple(
        CustomDataset(50, encodings={"ids": ORDER[at:][:150].view(50, 3).tolist()}) for at in (0, 3)
    ),
    "stream": lambda: (Stream(["a", "b"]), Stream(["c", "a"])),
    "listed batches": lambda: (list(DataLoader(make_dataset(), 8)), list(DataLoader(make_dataset(ORDER), 8))),
    "appended": lambda: (make_dataset(slice(800)), make_dataset(slice(810))),
    "only a length": lambda: (CustomDataset(5), CustomDataset(6)),
    "other values": lambda: (make_dataset(), make_dataset(scale=2.0)),
}


@pytest.mark.parametrize("name", SAME)
def test_same_samples_are_no_change(name: str) -> None:
    assert detect_change(*SAME[name]()) == ""


@pytest.mark.parametrize("name", CHANGED)
def test_other_samples_are_change(name: str) -> None:
    assert detect_change(*CHANGED[name]())


@pytest.mark.slow
def test_dataframe_rows_are_compared_by_position() -> None:
    frame = pytest.importorskip("pandas").DataFrame({"text": [f"row {n}" for n in range(99)], "value": X[:99, 0]})
    old = CustomDataset(99, frame=frame)
    assert not detect_change(old, CustomDataset(99, frame=frame.set_index(frame.index + 5)))
    assert detect_change(old, CustomDataset(99, frame=frame[::-1]))


@pytest.mark.slow
def test_hugging_face_rows_are_compared_without_their_transform() -> None:
    columns = {"text": [f"row {n}" for n in range(100)], "ids": ORDER.view(100, 10).tolist()}
    table = pytest.importorskip("datasets").Dataset.from_dict(columns)
    augmented = table.with_transform(lambda rows: {"ids": torch.rand(len(rows["ids"]))})
    assert not detect_change(DataLoader(augmented), DataLoader(augmented))
    assert "dataset.ids, dataset.text" in detect_change(DataLoader(table), DataLoader(table.shuffle(seed=0)))


def test_summary_preserves_rng_state() -> None:
    loader = DataLoader(make_split(), 4, shuffle=True)
    before = torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()
    summarize_loader(loader)
    assert (torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()) == before
