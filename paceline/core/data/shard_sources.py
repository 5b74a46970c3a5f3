"""Opens single shards of a stream: of Hugging Face's ``datasets``, of a WebDataset, or of any data set that has
``num_shards`` and ``shard(num_shards, index)``. With one seed, a shard must always yield the same samples.

Checked against datasets 5.2.0 and webdataset 1.0.2. Neither is imported here.
"""

from __future__ import annotations

import copy
import sys
import zlib
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import PurePosixPath
from typing import Any

from paceline.core.data.fingerprint import fingerprint_of_batch
from paceline.core.data.sample_count import iter_leaves
from paceline.core.data.seeds import temporary_seed

# Steps of a stream of ``datasets`` that yield other samples if they get one shard at a time.
_DATASETS_METHOD_BY_CLASS = {
    "TakeExamplesIterable": "take",
    "SkipExamplesIterable": "skip",
    "RepeatExamplesIterable": "repeat",
    "CyclingMultiSourcesExamplesIterable": "interleave_datasets",
    "RandomlyCyclingMultiSourcesExamplesIterable": "interleave_datasets",
    "HorizontallyConcatenatedMultiSourcesExamplesIterable": "concatenate_datasets(axis=1)",
}
_UNNEEDED_WEBDATASET_STAGES = ("single_node_only", "split_by_node", "split_by_worker", "check_empty")


class ShardSource:
    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    @property
    def num_shards(self) -> int:
        return int(self._dataset.num_shards)

    @property
    def indivisible_reason(self) -> str:
        """Why the shards together are not the stream; "" if they are."""
        return ""

    def open_shard(self, index: int, seed: int) -> Iterable[Any]:
        shard: Iterable[Any] = self._dataset.shard(self.num_shards, index)
        return shard

    def fingerprint(self) -> int:
        """Returns a hash that changes with the order of the shards. May read a sample."""
        with temporary_seed(0):
            return fingerprint_of_batch([*islice(self.open_shard(0, 0), 1)])


def find_shard_source(dataset: Any) -> ShardSource | None:
    datasets = sys.modules.get("datasets")
    webdataset = sys.modules.get("webdataset")
    if isinstance(dataset, getattr(datasets, "IterableDataset", ())):
        return _HuggingFaceSource(dataset)
    if isinstance(dataset, getattr(webdataset, "DataPipeline", ())):
        return _WebDatasetSource(dataset) if _stage_name(vars(dataset)["pipeline"][0]) == "SimpleShardList" else None
    has_shards = isinstance(getattr(dataset, "num_shards", None), int) and callable(getattr(dataset, "shard", None))
    return ShardSource(dataset) if has_shards else None


class _HuggingFaceSource(ShardSource):
    @property
    def indivisible_reason(self) -> str:
        if self._dataset._distributed is not None:
            return "it uses split_dataset_by_node"
        for step in self._steps(self._dataset._ex_iterable):
            if method := _DATASETS_METHOD_BY_CLASS.get(type(step).__name__):
                return f"it uses {method}"
            if getattr(step, "with_indices", False):
                return "it uses with_indices=True"
        return ""

    def open_shard(self, index: int, seed: int) -> Iterable[Any]:
        shard: Any = super().open_shard(index, seed)
        for step in self._steps(shard._ex_iterable):
            # ``shuffle`` reads its shards in threads, and sleeps for 5 s after the last Parquet file.
            if type(getattr(step, "ex_iterable", None)).__name__ == "InterleavedShardsExamplesIterable":
                step.ex_iterable = step.ex_iterable.ex_iterable
        shard.set_epoch(seed % 2**31)  # reseeds ``shuffle``, which would else permute all shards in the same way
        return shard  # type: ignore[no-any-return]

    def fingerprint(self) -> int:
        return _hash_file_names(getattr(step, "kwargs", {}) for step in self._steps(self._dataset._ex_iterable))

    def _steps(self, step: Any) -> Iterator[Any]:
        yield step
        for source in [step.ex_iterable] if hasattr(step, "ex_iterable") else getattr(step, "ex_iterables", ()):
            yield from self._steps(source)


class _WebDatasetSource(ShardSource):
    @property
    def num_shards(self) -> int:
        return len(self._dataset.pipeline[0].urls)

    @property
    def indivisible_reason(self) -> str:
        if self._dataset.repetitions != 1:
            return "it uses with_epoch or repeat"
        return "it uses slice" if any(_stage_name(stage) == "islice" for stage in self._dataset.pipeline) else ""

    def open_shard(self, index: int, seed: int) -> Iterable[Any]:
        shard = copy.copy(self._dataset)
        urls, *stages = self._dataset.pipeline
        shard.pipeline = [type(urls)([urls.urls[index]])]
        shard.pipeline += [
            _seeded_stage(stage, seed) for stage in stages if _stage_name(stage) not in _UNNEEDED_WEBDATASET_STAGES
        ]
        return shard  # type: ignore[no-any-return]

    def fingerprint(self) -> int:
        return _hash_file_names([self._dataset.pipeline[0].urls])


def _stage_name(stage: Any) -> str:
    function = getattr(stage, "f", stage)
    return str(getattr(function, "__name__", type(function).__name__))


def _seeded_stage(stage: Any, seed: int) -> Any:
    """Makes a shuffle repeatable. WebDataset seeds it from the clock, or from a count of its runs."""
    if (name := _stage_name(stage)) == "_shuffle":
        return type(stage)(stage.f, *stage.args[:2], **stage.kw | {"rng": None, "seed": seed})
    return type(stage)(stage.bufsize, stage.initial, seed) if name == "detshuffle" else stage


def _hash_file_names(containers: Iterable[Any]) -> int:
    """Leaves out folders and queries, which may differ between machines and runs."""
    leaves = (leaf for container in containers for leaf in iter_leaves(container) if isinstance(leaf, str | int))
    return zlib.crc32(repr([PurePosixPath(str(leaf).partition("?")[0]).name for leaf in leaves]).encode())
