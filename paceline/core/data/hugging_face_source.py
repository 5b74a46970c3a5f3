"""Divides a stream of Hugging Face's ``datasets``. Checked against datasets 5.2.0, which is not imported here."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import islice
from typing import Any

import numpy as np
from torch.utils.data import get_worker_info

from paceline.core.data.filter_state import filter_stage
from paceline.core.data.seeds import temporary_seed
from paceline.core.data.shard_sources import SHARDS_PER_GROUP, ShardGroup, ShardSource, Stage, StageScope, interleave
from paceline.system.loaded_modules import module_globals

_CONCATENATION = "VerticallyConcatenatedMultiSourcesExamplesIterable"
_INTERLEAVING = "InterleavedShardsExamplesIterable"
_STEPS_FOR_EACH_SHARD = {
    *("ExamplesIterable", "ArrowExamplesIterable", "RebatchedArrowExamplesIterable", "FormattedExamplesIterable"),
    *("SelectColumnsIterable", _CONCATENATION, _INTERLEAVING),
}
_METHOD_BY_CLASS = {
    "CyclingMultiSourcesExamplesIterable": "interleave_datasets",
    "RandomlyCyclingMultiSourcesExamplesIterable": "interleave_datasets",
    "HorizontallyConcatenatedMultiSourcesExamplesIterable": "concatenate_datasets(axis=1)",
}


class HuggingFaceSource(ShardSource):
    may_divide_by_process = False

    @property
    def num_shards(self) -> int:
        return super().num_shards if hasattr(self.dataset, "_ex_iterable") else 0  # a subclass may skip ``__init__``

    @property
    def has_own_iteration(self) -> bool:
        methods = ("__iter__", "_iter_pytorch", "_prepare_ex_iterable_for_iteration")
        return self._overrides_any(sys.modules["datasets"].IterableDataset, methods)

    def stages(self) -> Iterable[Stage]:
        if not hasattr(self.dataset, "_ex_iterable"):
            yield Stage(StageScope.STREAM, "an __iter__ of its own")
            return
        if self.dataset._distributed is not None:
            yield Stage(StageScope.STREAM, "split_dataset_by_node")
        for step in _iter_steps(self.dataset._ex_iterable):
            yield _stage_of(step)
            if type(step).__name__ == _CONCATENATION:  # a concatenation runs the steps of its parts once for each shard
                inner = max(map(_stage_of, _iter_steps(step)))
                yield Stage(StageScope.STREAM, f"{inner.name} before concatenate_datasets") if inner.scope else inner

    @cached_property
    def shards_per_group(self) -> int:
        """The number of shards in a group. At the end of a group, a batched ``map`` gets a short batch and may drop the
        remainder, as sequence packing does. To limit that loss, a group of small shards is made large enough to fill
        several batches."""
        steps = [*_iter_steps(self.dataset._ex_iterable)]
        batch_size = max((step.batch_size for step in steps if getattr(step, "batched", False)), default=0)
        with temporary_seed(0):
            num_rows = sum(1 for _ in islice(steps[-1].shard_data_sources(steps[-1].num_shards, 0), batch_size))
        return SHARDS_PER_GROUP * max(batch_size // max(num_rows, 1), 1)

    @cached_property
    def _split_dataset(self) -> Any:
        """The data set with its parts split into single shards. Otherwise a concatenation would split them again in
        each ``shard`` call, which takes quadratic time."""
        return self.dataset.shard(1, 0)

    def open_group(self, group: ShardGroup, seed: int) -> Iterable[Any]:
        dataset = self._split_dataset
        if group.order_seed is not None:
            dataset = dataset.shard(1, 0)  # makes a copy
            order = np.random.RandomState(group.order_seed % 2**32)
            dataset._ex_iterable = dataset._ex_iterable.shuffle_data_sources(order)
        dataset = dataset.shard(group.num_groups, group.index)
        dataset.set_epoch(seed % 2**31)  # reseeds ``shuffle``, which would otherwise permute all groups in the same way
        # Not ``iter(dataset)``, which would divide the group among the loader's processes.
        steps = dataset._prepare_ex_iterable_for_iteration()
        if self.is_ungrouped and get_worker_info() is not None:
            steps = sys.modules["datasets.iterable_dataset"].shift_ex_examples_rngs(steps, 0)
            steps._init_state_dict()
        for step in _iter_steps(steps):
            if type(step).__name__ == _INTERLEAVING:
                step._interleaved = _InterleavedInThisThread(step._interleaved.ex_iterables)
        formatting = dataset._formatting
        if formatting is None or not steps.iter_arrow:
            return (row for _, row in steps)
        formatter = sys.modules["datasets.formatting"].get_formatter(formatting.format_type, features=dataset.features)
        return (formatter.format_row(table) for _, table in steps.iter_arrow())

    def fingerprint(self) -> int:
        return self._hash_paths(getattr(step, "kwargs", {}) for step in _iter_steps(self.dataset._ex_iterable))


class _InterleavedInThisThread:
    """Replaces the threads that ``datasets`` uses in ``shuffle``. Those threads draw random numbers in an unpredictable
    order, and sleep for 5 s at the end."""

    def __init__(self, parts: list[Any]) -> None:
        self._parts = parts

    def __iter__(self) -> Iterator[Any]:
        return interleave(self._parts, len(self._parts))

    def iter_arrow(self) -> Iterator[Any]:
        return interleave((part.iter_arrow() for part in self._parts), len(self._parts))


def is_hugging_face_stream(dataset: Any) -> bool:
    return isinstance(dataset, module_globals(sys.modules.get("datasets")).get("IterableDataset", ()))


def has_filter_in_threads(dataset: Any) -> bool:
    """True if ``shuffle`` or ``interleave_datasets`` would call a filter from several threads, in any order."""
    steps = _iter_steps(getattr(dataset, "_ex_iterable", None))
    threaded = (step for step in steps if type(step).__name__ == _INTERLEAVING or "Cycling" in type(step).__name__)
    return any(type(inner).__name__ == "FilteredExamplesIterable" for step in threaded for inner in _iter_steps(step))


def _iter_steps(step: Any) -> Iterator[Any]:
    yield step
    for source in [step.ex_iterable] if hasattr(step, "ex_iterable") else getattr(step, "ex_iterables", ()):
        yield from _iter_steps(source)


def _stage_of(step: Any) -> Stage:
    kind = type(step).__name__
    if kind == "BufferShuffledExamplesIterable":
        return Stage(StageScope.GROUP, "shuffle")
    if kind not in ("MappedExamplesIterable", "FilteredExamplesIterable"):
        name = _METHOD_BY_CLASS.get(kind, kind.removesuffix("ExamplesIterable").lower())
        return Stage(StageScope.SHARD if kind in _STEPS_FOR_EACH_SHARD else StageScope.STREAM, name)
    if step.with_indices:
        return Stage(StageScope.STREAM, "with_indices=True")
    if kind == "FilteredExamplesIterable":
        stage = filter_stage((step.mask_function, *step.fn_kwargs.values()))
        if stage.scope:
            return stage
    if not step.batched:
        return Stage(StageScope.SHARD, "map")
    if (step.batch_size or 0) <= 0:
        return Stage(StageScope.STREAM, "a batch of all samples")
    if step.drop_last_batch:
        return Stage(StageScope.READER, "drop_last_batch=True")
    return Stage(StageScope.GROUP, "batched=True")
