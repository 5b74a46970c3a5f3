"""Opens parts of a stream that consists of shards, and tells how the stream may be divided (docs/design/streams.md).

``ShardSource`` is for any data set that has ``num_shards`` and ``shard(num_shards, index)``. Its subclasses know the
stages of a library. With the same seeds, a part must always yield the same samples.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from itertools import islice
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from paceline.core.data.fingerprint import fingerprint_of_batch
from paceline.core.data.sample_count import iter_leaves
from paceline.core.data.seeds import temporary_seed
from paceline.core.data.worker_info import as_only_loader_process

SHARDS_PER_GROUP = 8


class StageScope(IntEnum):
    """The smallest part of a stream that one instance of a pipeline stage must see as a whole."""

    SHARD = 0  # the stage processes one sample at a time
    GROUP = 1  # the stage shuffles or combines samples, and drops none
    READER = 2  # the stage drops a remainder
    STREAM = 3  # the stage counts samples, or paceline does not know it


class Stage(NamedTuple):
    scope: StageScope
    name: str


class Batching(NamedTuple):
    """How samples are collated into batches. ``batch_size``: None if the items are batches already."""

    batch_size: int | None
    drop_last: bool
    collate: Callable[[Any], Any]


@dataclass(frozen=True)
class ShardGroup:
    """A group of shards: every ``num_groups``-th shard, starting at ``index``. The shards are first shuffled with
    ``order_seed``, if there is one."""

    index: int
    num_groups: int
    order_seed: int | None = None


class ShardSource:
    """Opens groups of a stream's shards. ``is_ungrouped``: True to run every stage separately on each shard. This is
    needed to continue an epoch that an older version of paceline began without groups."""

    # True if a shard may split its samples among DataLoader processes (``get_worker_info()``).
    may_divide_by_process = True
    final_batching: Batching | None = None  # the stream's last stage, if ``open_group`` leaves it to the caller

    def __init__(self, dataset: Any, *, is_ungrouped: bool = False) -> None:
        self.dataset = dataset
        self.is_ungrouped = is_ungrouped

    @property
    def num_shards(self) -> int:
        return int(self.dataset.num_shards)

    @property
    def has_own_iteration(self) -> bool:
        """True if a subclass overrides a method of its library that ``open_group`` would not call. Such a stream is
        read whole, unless a checkpoint has begun its epoch by shard."""
        return False

    def _overrides_any(self, base: type, methods: Iterable[str]) -> bool:
        return any(getattr(type(self.dataset), name, None) is not getattr(base, name, None) for name in methods)

    def stages(self) -> Iterable[Stage]:
        """Returns the stages that ``open_group`` runs."""
        return ()

    @cached_property
    def widest_stage(self) -> Stage:
        return max(self.stages(), key=lambda stage: stage.scope, default=Stage(StageScope.SHARD, ""))

    @property
    def scope(self) -> StageScope:
        return StageScope.SHARD if self.is_ungrouped else self.widest_stage.scope

    @cached_property
    def shards_per_group(self) -> int:
        return SHARDS_PER_GROUP

    def count_groups(self, num_readers: int) -> int:
        """Returns the number of groups into which the shards are divided. ``num_readers``: the total number of readers
        of all workers."""
        if self.scope is StageScope.SHARD:
            return self.num_shards
        per_reader = self.num_shards // (self.shards_per_group * num_readers) if self.scope is StageScope.GROUP else 1
        return min(num_readers * max(per_reader, 1), self.num_shards)

    def open_group(self, group: ShardGroup, seed: int) -> Iterable[Any]:
        shard: Iterable[Any] = self.dataset.shard(group.num_groups, group.index)
        return shard

    def fingerprint(self) -> int:
        """Returns a hash that changes with the order of the shards. May read a sample."""
        with temporary_seed(0), as_only_loader_process(self.dataset):
            return fingerprint_of_batch([*islice(self.open_group(ShardGroup(0, self.num_shards), 0), 1)])

    def _hash_paths(self, containers: Iterable[Any]) -> int:
        """Hashes the shards' paths. Leaves out URL queries and the files' common folder, which may differ between
        machines and runs."""
        leaves = (leaf for container in containers for leaf in iter_leaves(container) if isinstance(leaf, str | int))
        paths = [str(leaf).partition("?")[0] for leaf in leaves]
        if self.is_ungrouped:
            return zlib.crc32(repr([PurePosixPath(path).name for path in paths]).encode())
        folder = "/".join(os.path.commonprefix([path.split("/")[:-1] for path in paths if "/" in path]))  # noqa: RUF071
        return zlib.crc32(repr([path.removeprefix(f"{folder}/") for path in paths]).encode())


def interleave[T](iterables: Iterable[Iterable[T]], max_open: int) -> Iterator[T]:
    """Yields items from ``max_open`` iterables in turn. When an iterable ends, the next one takes its place."""
    iterators = map(iter, iterables)
    turns = [*islice(iterators, max_open)]
    while turns:
        iterator = turns.pop(0)
        for item in iterator:
            yield item
            turns.append(iterator)
            break
        else:
            turns += islice(iterators, 1)
