"""Gives a forked copy of the script a batch of its data, or one half of that batch.

The halves are made as different as possible, by sorting samples by labels, masks and lengths. That exposes, for
example, a loss that ignores padding, even if the script's first batches have no padding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.loader import twin_of
from paceline.core.data.sample_count import count_samples, samples_kept, values_in
from paceline.core.data.split_batches import take

WHOLE, SWAPPED, FIRST, SECOND, OTHERS = "whole", "swapped", "first half", "second half", "others"
_ARRAY = (Tensor, np.ndarray)
_POOL = 64  # least number of samples to read, from which two dissimilar halves are chosen
_EPOCHS = 40  # most passes over the data, for a script that needs many batches per step
_IN_THIS_PROCESS = {"num_workers": 0, "persistent_workers": False, "pin_memory": False, "timeout": 0}


@dataclass(frozen=True)
class BatchPart:
    """Selects which samples of a batch a forked copy of the script gets.

    ``is_sorted``: True to make the halves as different as possible, False to keep the loader's order. ``is_double``:
    True to repeat each sample of a half, for scripts that need a fixed batch size. ``is_reseeded``: True to give the
    script other random numbers than the other copies get. ``is_uniform``: True to fill each half with one sample.
    ``is_by_length``: True to put short samples into one half and long ones into the other.
    """

    samples: str = WHOLE
    is_sorted: bool = True
    is_double: bool = False
    is_reseeded: bool = False
    is_uniform: bool = False
    is_by_length: bool = False

    def rows(self, ranks: Sequence[list[float]], size: int) -> list[int]:
        """Returns the indices of the selected samples, for batch size ``size``. ``ranks``: each sample's sort key."""
        ranked = sorted(range(len(ranks)), key=ranks.__getitem__) if self.is_sorted else list(range(size))
        if self.is_by_length:
            ranked = sorted(range(len(ranks)), key=lambda row: ranks[row][-1])
        half, times = max(1, size // 2), 1 + self.is_double
        first, second, others = ranked[:half], ranked[-half:], ranked[half:-half][:half]
        if self.is_uniform:
            first, second = first[:1] * half, second[-1:] * half
        return {
            WHOLE: first + second,
            SWAPPED: second + first,
            FIRST: first * times,
            SECOND: second * times,
            OTHERS: others * times,
        }[self.samples]


MakeBatch: TypeAlias = "Callable[[BatchPart], Any]"  # collates the selected samples into a batch


def batches(sharder: BatchSharder, choose: Callable[[MakeBatch], BatchPart]) -> Iterator[tuple[Any, float]]:
    """Yields batches of the script's loader, or parts of them, each with its number of samples. ``choose`` is called
    after each batch's samples are read, and selects the part.
    """
    loader, count = sharder.whole, sharder.count
    if isinstance(loader, DataLoader):
        source, loader = loader, _in_this_process(loader)
        is_read_here = not any(isinstance(value, DataLoader) for value in vars(loader).values())
        if is_read_here and loader.batch_sampler is not None and not isinstance(loader.dataset, IterableDataset):
            sizes: list[int] = []

            def collate(samples: Any) -> Any:
                samples, size = list(samples), sizes.pop()
                ranks = list(map(_rank, samples))

                def make(part: BatchPart) -> Any:
                    rows = part.rows(ranks, size)
                    sizes[:] = [len(rows)]
                    return source.collate_fn([samples[row] for row in rows])

                return make(choose(make))

            vars(loader).update(batch_sampler=_Pools(loader.batch_sampler, sizes), collate_fn=collate)
            for batch in loader:
                yield batch, float(count(batch) if count else samples_kept(batch, sizes[-1]))
            return
    for batch in loader:
        part = _made(batch, choose)
        yield part, float((count or count_samples)(part))


def _in_this_process(loader: DataLoader[Any]) -> Any:
    """Returns a copy of the loader with ``num_workers=0``. Also copies nested loaders, such as Accelerate's."""
    twin = twin_of(loader)
    inner = {name: _in_this_process(one) for name, one in vars(twin).items() if isinstance(one, DataLoader)}
    vars(twin).update(_IN_THIS_PROCESS | inner)
    return twin


def _made(batch: Any, choose: Callable[[MakeBatch], BatchPart]) -> Any:
    size = count_samples(batch)
    ranks = [_rank(take(batch, size, [row])) for row in range(size)]

    def make(part: BatchPart) -> Any:
        return take(batch, size, part.rows(ranks, size))

    return make(choose(make))


class _Pools:
    """A batch sampler that merges consecutive batches into a pool of samples, and restarts after each epoch. It stores
    the size of each pool's first batch in the list ``sizes``.
    """

    def __init__(self, sampler: Any, sizes: list[int]) -> None:
        self._sampler, self._sizes = sampler, sizes

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[list[Any]]:
        for _ in range(_EPOCHS):
            given = iter(self._sampler)
            for batch in given:
                pool = list(batch)
                self._sizes[:] = [len(pool)]
                while len(pool) < _POOL and (more := next(given, None)) is not None:
                    pool += more
                yield pool


def _rank(sample: Any) -> list[float]:
    """Returns a sample's sort key, made of its labels, masks and lengths. The sample's last field matters most.
    The key ends with the sample's total length.
    """
    rank: list[float] = []
    for value in reversed(list(values_in(sample))):
        if isinstance(value, Tensor | np.ndarray):
            values = torch.as_tensor(value)
            if not values.is_floating_point() or bool(((values == 0) | (values == 1)).all()):
                rank += [float((values > 0).sum()), float(values.sum())]
            rank += [float(values.numel()), float((values == 0).sum())]
            rank += [float(values)] if values.numel() == 1 else []  # a scalar, such as a target or a reward
        elif isinstance(value, int | float | str | bytes):
            rank.append(float(value if isinstance(value, int | float) else len(value)))
    return [*rank, _length(sample)]


def _length(data: Any) -> int:
    """Returns the number of values and characters in a sample or a batch."""
    return sum(
        len(value) if isinstance(value, str | bytes) else prod(value.shape) if isinstance(value, _ARRAY) else 1
        for value in values_in(data)
    )


def has_unequal_lengths(make: MakeBatch, part: BatchPart) -> bool:
    """True if a batch of short samples is smaller than one of long samples, as when each batch is padded on its own."""
    short, long = (make(replace(part, samples=samples, is_by_length=True)) for samples in (FIRST, SECOND))
    return _length(short) != _length(long)


def counts_in(batch: Any) -> dict[str, float]:
    """Returns the counts that a loss may be divided by, such as the number of tokens that are not padding: Python
    expression -> its value for this batch.
    """
    found: dict[str, float] = {}
    items = batch.items() if isinstance(batch, Mapping) else enumerate(batch) if isinstance(batch, tuple | list) else ()
    for key, value in [("", batch)] if isinstance(batch, Tensor) else items:
        name = "batch" if isinstance(batch, Tensor) else f"batch[{key!r}]"
        if isinstance(value, Tensor) and value.numel():
            found[f"{name}.numel()"] = value.numel()
            if value.is_floating_point() and not bool(((value == 0) | (value == 1)).all()):
                continue
            parts = {name: value}
            if value.dim() == 2 and value.shape[1] > 1:  # language models predict all tokens but the first
                parts[f"{name}[:, 1:]"] = value[:, 1:]
            for part, values in parts.items():
                found[f"int(({part} != 0).sum())"] = float((values != 0).sum())
                found[f"int(({part} != -100).sum())"] = float((values != -100).sum())
            if value.dim() == 1:  # may hold sequence lengths
                found[f"int({name}.sum())"] = float(value.sum())
        elif isinstance(value, list | tuple) and all(isinstance(one, Tensor) and one.dim() for one in value):
            found[f"sum(map(len, {name}))"] = float(sum(map(len, value)))
    for name in ("num_nodes", "num_graphs"):  # attributes of PyTorch Geometric's batches
        if isinstance(number := getattr(batch, name, None), int):
            found[f"batch.{name}"] = number
    return found
