"""Gives a forked copy of the script a batch of its data, or one half of that batch.

The halves are made as different as possible, by sorting samples by labels, masks and lengths. That exposes, for
example, a loss that ignores padding, even if the script's first batches have no padding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.loader_wrapper import copy_loader
from paceline.core.data.sample_count import count_collated_samples, count_samples, iter_leaves
from paceline.core.data.split_batches import select_samples

WHOLE_BATCH = "whole"
SWAPPED_HALVES = "swapped"
FIRST_HALF = "first half"
SECOND_HALF = "second half"
UNSEEN_SAMPLES = "others"
_ARRAY_TYPES = (Tensor, np.ndarray)
_MIN_SAMPLE_POOL_SIZE = 64  # minimum number of samples to read, from which two dissimilar halves are chosen
_MAX_EPOCHS = 40  # maximum number of epochs to read, for a script that needs many batches per step
_SINGLE_PROCESS_LOADER_OPTIONS = {"num_workers": 0, "persistent_workers": False, "pin_memory": False, "timeout": 0}


@dataclass(frozen=True)
class SampleSelection:
    """Selects which samples of a batch a forked copy of the script gets.

    ``is_sorted``: True to make the halves as different as possible, False to keep the loader's order.
    ``should_repeat_samples``: True to repeat each sample of a half, for scripts that need a fixed batch size.
    ``is_reseeded``: True to give the script other random numbers than the other copies get.
    ``use_one_sample_per_half``: True to fill each half with one sample. ``should_sort_by_length``: True to put short
    samples into one half and long ones into the other. ``max_batch_size``: limits the whole batch; 0 for no limit.
    """

    subset: str = WHOLE_BATCH
    is_sorted: bool = True
    should_repeat_samples: bool = False
    is_reseeded: bool = False
    use_one_sample_per_half: bool = False
    should_sort_by_length: bool = False
    max_batch_size: int = 0

    def select_indices(self, sort_keys: Sequence[list[float]], size: int) -> list[int]:
        """Returns the indices of the selected samples, for batch size ``size``. ``sort_keys``: each sample's sort
        key."""
        sorted_rows = sorted(range(len(sort_keys)), key=sort_keys.__getitem__) if self.is_sorted else list(range(size))
        if self.should_sort_by_length:
            sorted_rows = sorted(range(len(sort_keys)), key=lambda row: sort_keys[row][-1])
        half = max(1, min(size, self.max_batch_size or size) // 2)
        repeats = 1 + self.should_repeat_samples
        first = sorted_rows[:half]
        second = sorted_rows[-half:]
        unseen = sorted_rows[half:-half][:half]
        if self.use_one_sample_per_half:
            first = first[:1] * half
            second = second[-1:] * half
        return {
            WHOLE_BATCH: first + second,
            SWAPPED_HALVES: second + first,
            FIRST_HALF: first * repeats,
            SECOND_HALF: second * repeats,
            UNSEEN_SAMPLES: unseen * repeats,
        }[self.subset]


type MakeBatchFn = Callable[[SampleSelection], Any]  # collates the selected samples into a batch


def iter_selected_batches(
    sharder: BatchSharder, select: Callable[[MakeBatchFn], SampleSelection]
) -> Iterator[tuple[Any, float]]:
    """Yields batches of the script's loader, or parts of them, each with its number of samples. ``select`` is called
    after each batch's samples are read, and selects the part.
    """
    loader = sharder.original_loader
    count = sharder.sample_counter
    if isinstance(loader, DataLoader):
        source, loader = loader, _single_process_loader(loader)
        has_no_nested_loader = not any(isinstance(value, DataLoader) for value in vars(loader).values())
        if (
            has_no_nested_loader
            and loader.batch_sampler is not None
            and not isinstance(loader.dataset, IterableDataset)
        ):
            sizes: list[int] = []

            def collate(samples: Any) -> Any:
                samples = list(samples)
                size = sizes.pop()
                sort_keys = list(map(_sample_sort_key, samples))

                def make_batch(selection: SampleSelection) -> Any:
                    rows = selection.select_indices(sort_keys, size)
                    sizes[:] = [len(rows)]
                    return source.collate_fn([samples[row] for row in rows])

                return make_batch(select(make_batch))

            vars(loader).update(batch_sampler=_BatchMergingSampler(loader.batch_sampler, sizes), collate_fn=collate)
            for batch in loader:
                yield batch, float(count(batch) if count else count_collated_samples(batch, sizes[-1]))
            return
    for batch in loader:
        selected = _select_from_collated_batch(batch, select)
        yield selected, float((count or count_samples)(selected))


def _single_process_loader(loader: DataLoader[Any]) -> Any:
    """Returns a copy of the loader with ``num_workers=0``. Also copies nested loaders, such as Accelerate's."""
    twin = copy_loader(loader)
    inner = {
        name: _single_process_loader(attribute)
        for name, attribute in vars(twin).items()
        if isinstance(attribute, DataLoader)
    }
    vars(twin).update(_SINGLE_PROCESS_LOADER_OPTIONS | inner)
    return twin


def _select_from_collated_batch(batch: Any, select: Callable[[MakeBatchFn], SampleSelection]) -> Any:
    size = count_samples(batch)
    sort_keys = [_sample_sort_key(select_samples(batch, size, [row])) for row in range(size)]

    def make_batch(selection: SampleSelection) -> Any:
        return select_samples(batch, size, selection.select_indices(sort_keys, size))

    return make_batch(select(make_batch))


class _BatchMergingSampler:
    """A batch sampler that merges consecutive batches into a pool of samples, and restarts after each epoch. It stores
    the size of each pool's first batch in the list ``sizes``.
    """

    def __init__(self, sampler: Any, sizes: list[int]) -> None:
        self._sampler = sampler
        self._first_batch_size_holder = sizes

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[list[Any]]:
        for _ in range(_MAX_EPOCHS):
            batch_iterator = iter(self._sampler)
            for batch in batch_iterator:
                pool = list(batch)
                self._first_batch_size_holder[:] = [len(pool)]
                while len(pool) < _MIN_SAMPLE_POOL_SIZE and (more := next(batch_iterator, None)) is not None:
                    pool += more
                yield pool


def _sample_sort_key(sample: Any) -> list[float]:
    """Returns a sample's sort key, made of its labels, masks and lengths. The sample's last field matters most.
    The key ends with the sample's total length.
    """
    sort_key: list[float] = []
    for value in reversed(list(iter_leaves(sample))):
        if isinstance(value, Tensor | np.ndarray):
            values = value if isinstance(value, Tensor) else torch.as_tensor(value, device="cpu")
            if not values.is_floating_point() or bool(((values == 0) | (values == 1)).all()):
                sort_key += [float((values > 0).sum()), float(values.sum())]
            sort_key += [float(values.numel()), float((values == 0).sum())]
            sort_key += [float(values)] if values.numel() == 1 else []  # a scalar, such as a target or a reward
        elif isinstance(value, int | float | str | bytes):
            sort_key.append(float(value if isinstance(value, int | float) else len(value)))
    return [*sort_key, _count_elements_and_chars(sample)]


def _count_elements_and_chars(data: Any) -> int:
    """Returns the number of values and characters in a sample or a batch."""
    return sum(
        len(value) if isinstance(value, str | bytes) else prod(value.shape) if isinstance(value, _ARRAY_TYPES) else 1
        for value in iter_leaves(data)
    )


def has_unequal_sample_lengths(make_batch: MakeBatchFn, selection: SampleSelection) -> bool:
    """True if a batch of short samples and a batch of long samples differ in size, as they do with per-batch
    padding."""
    short, long = (
        make_batch(replace(selection, subset=samples, should_sort_by_length=True))
        for samples in (FIRST_HALF, SECOND_HALF)
    )
    return _count_elements_and_chars(short) != _count_elements_and_chars(long)


def candidate_loss_divisors(batch: Any) -> dict[str, float]:
    """Returns the counts that a loss may be divided by, such as the number of tokens that are not padding: Python
    expression -> its value for this batch.
    """
    divisors: dict[str, float] = {}
    items = batch.items() if isinstance(batch, Mapping) else enumerate(batch) if isinstance(batch, tuple | list) else ()
    for key, value in [("", batch)] if isinstance(batch, Tensor) else items:
        name = "batch" if isinstance(batch, Tensor) else f"batch[{key!r}]"
        if isinstance(value, Tensor) and value.numel():
            divisors[f"{name}.numel()"] = value.numel()
            if value.is_floating_point() and not bool(((value == 0) | (value == 1)).all()):
                continue
            views = {name: value}
            if value.dim() == 2 and value.shape[1] > 1:  # language models predict all tokens but the first
                views[f"{name}[:, 1:]"] = value[:, 1:]
            for expression, values in views.items():
                divisors[f"int(({expression} != 0).sum())"] = float((values != 0).sum())
                divisors[f"int(({expression} != -100).sum())"] = float((values != -100).sum())
            if value.dim() == 1:  # may hold sequence lengths
                divisors[f"int({name}.sum())"] = float(value.sum())
        elif isinstance(value, list | tuple) and all(isinstance(item, Tensor) and item.dim() for item in value):
            divisors[f"sum(map(len, {name}))"] = float(sum(map(len, value)))
    for name in ("num_nodes", "num_graphs"):  # attributes of PyTorch Geometric's batches
        if isinstance(count := getattr(batch, name, None), int):
            divisors[f"batch.{name}"] = count
    return divisors
