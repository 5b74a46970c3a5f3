"""Divides a loader's batches among the workers.

``ByBatch`` is for data that can only be read from beginning to end, such as a stream or a generator. Every worker reads
all batches in the same order, and gives its script only its own.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Any, TypeAlias, TypeVar

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from paceline.core.data.batch_copies import may_reuse_buffers
from paceline.core.data.data_shard import DataShard
from paceline.core.data.fingerprint import fingerprint_of_batch
from paceline.core.data.indexed_batches import StepReader, StreamSteps, in_steps
from paceline.core.data.loader_iterator import Item, LeaseCalls, LoaderCalls, WorkerLoader, length_of
from paceline.core.data.sample_count import count_samples
from paceline.core.data.seeds import drawn_alike
from paceline.core.data.split_batches import collated_in_pieces

T = TypeVar("T")
Count: TypeAlias = "Callable[[Any], int]"


class BatchSharder(WorkerLoader):
    """Divides a loader's batches among workers. ``count``: the script's own function to count a batch's samples."""

    def __init__(self, index: int, part: DataShard, passes: LoaderCalls, count: Count | None) -> None:
        super().__init__(index, passes)
        self._part, self.count = part, count
        # The RNG that seeds the DataLoader's worker processes; None: torch's global RNG.
        self.seeds: torch.Generator | None = None
        # The script's own loader, which yields all workers' batches. None if this worker cannot read it.
        self.whole: Any = None
        self.was_measured = False  # True once the script has called ``len()`` on the wrapped loader
        self._steps_in = -1  # index of the latest loop over this loader that used ``--batches-per-step``

    def _now(self) -> tuple[int, DataShard]:
        return self._passes.epoch(self._index), self._part.for_sharding(self._passes.deal(self._index))

    @abstractmethod
    def length_for(self, part: DataShard) -> int:
        """Returns how many batches the shard ``part`` of an epoch has; with ``round_robin``, the maximum over
        workers.
        """

    def usual_length(self) -> int:
        """Returns this worker's number of batches per epoch. With ``--batches-per-step``, returns the number of steps
        instead, unless the loader was last used for evaluation.
        """
        is_in_steps = self._part.per_step and not self._passes.has_evaluated(self._index)
        return self.length_for(self._part.of_steps if is_in_steps else self._now()[1])

    def __len__(self) -> int:
        """Returns the number of batches. With ``--batches-per-step``, returns the number of steps before and during an
        epoch, for LR schedules; afterwards, the batches that the script received, for ``total / len(loader)``.
        """
        if self._steps_in != self._number or self._has_one:
            return super().__len__()
        return self.usual_length() if self._is_open or not self._passes.has_stepped(self._index) else self._given

    @abstractmethod
    def by_steps(self) -> StepReader:
        """Returns a reader that fetches the current epoch's batches by step and index. Raises ConfigError."""

    def _mine(self) -> Iterator[Item]:
        index, passes = self._index, self._passes
        turns = passes.turns(index) if self._part.per_step else None
        if turns is None:
            yield from super()._mine()
            return
        passes.ahead.end_reading(index)
        passes.fetching()
        self._steps_in = self._number
        yield from in_steps(self.by_steps(), turns, passes.skip(index), lambda: passes.fetched(index))
        passes.more(index)


class ByBatch(BatchSharder):
    def __init__(
        self, source: Iterable[Any], index: int, part: DataShard, passes: LoaderCalls, count: Count | None
    ) -> None:
        super().__init__(index, part, passes, count)
        self._source = source
        self._may_look_ahead, self._may_reuse_buffers = has_separate_batches(source), may_reuse_buffers(source)
        self._has_told = False  # True once the first batch's hash was reported

    def batches(self, leases: LeaseCalls | None, skip: int = 0, /) -> Iterator[Item]:
        epoch, part = self._now()
        self._passes.fetching()
        read, total, size, count = self._all(epoch, part)
        left = part.rest(self._index, epoch, read, total, size)
        sharding = part.deal(self._index, epoch)
        return islice(streamed(left, part, epoch, total, count, leases, sharding), skip, None)

    def by_steps(self) -> StepReader:
        epoch, part = self._passes.epoch(self._index), self._part.of_steps
        read, _, _, count = self._all(epoch, part)
        return StreamSteps(iter(read), count, part.per_step, part.order_seed(self._index, epoch))

    def _all(self, epoch: int, part: DataShard) -> tuple[Iterable[Any], int | None, int, Count]:
        """Returns the batches of all workers, their number and size if known, and a function that counts samples."""
        total = self._total()
        read: Iterable[Any] = self._source
        if not isinstance(read, list | tuple):  # iterating over anything else may draw random numbers
            read = drawn_alike(lambda: iter(self._source), part.order_seed(self._index, epoch))
            if epoch == 0 and not self._has_told:
                read = self._telling(read)
        size, empty = batch_size_of(self._source), list[Any]()
        if (pieces := part.pieces(self._index, epoch)) > 1:
            read, total, size = collated_in_pieces(read, pieces, empty), total and total * pieces, 0

        def count(batch: Any) -> int:
            return 0 if any(batch is one for one in empty) else (self.count or count_samples)(batch)

        return read, total, size, count

    def _telling(self, batches: Iterable[T]) -> Iterator[T]:
        for batch in batches:
            if not self._has_told:
                self._has_told = True
                self._passes.reads(self._index, fingerprint_of_batch(batch))
            yield batch

    def length_for(self, part: DataShard) -> int:
        epoch = self._passes.epoch(self._index)
        batches = len(self._source) * part.pieces(self._index, epoch)  # type: ignore[arg-type]
        return _in_turn(part, self._total()).count(batches, epoch)

    def dealt(self) -> int:
        epoch, part = self._now()
        pieces = part.pieces(self._index, epoch)
        batches, total = len(self._source) * pieces, self._total()  # type: ignore[arg-type]
        total = total and total * pieces
        if not part.trained_in(self._index, epoch):
            return _in_turn(part, total).dealt(batches, epoch)
        sharding, size = part.deal(self._index, epoch), batch_size_of(self._source)
        left = part.rest(self._index, epoch, range(batches), total, size)
        return sum(part.owns_batch(ordinal, total, epoch, sharding) for ordinal, _ in enumerate(left))

    def _total(self) -> int | None:
        """Returns the number of batches; None for a DataLoader over a stream, whose length is only an estimate."""
        return None if isinstance(self._source, DataLoader) else length_of(self._source)


def batch_size_of(loader: Any) -> int:
    """Returns a loader's batch size; 0 if unknown."""
    sampler = getattr(loader, "batch_sampler", None) if isinstance(loader, DataLoader) else None
    return int(sampler.batch_size) if type(sampler) is BatchSampler else 0


def has_separate_batches(loader: Any) -> bool:
    """True if reading a batch cannot overwrite the previous one. A custom ``__iter__`` may reuse its buffers."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        return type(loader) in (list, tuple)
    is_copied = loader.batch_sampler is not None or loader.num_workers > 0
    return is_copied or not isinstance(loader.dataset, IterableDataset)


def _in_turn(part: DataShard, total: int | None) -> DataShard:
    """Replaces ``--assign block`` by ``round_robin`` if the number of batches is unknown."""
    return replace(part, assign="round_robin") if part.assign == "block" and total is None else part


def streamed(
    batches: Iterable[Any],
    part: DataShard,
    epoch: int,
    total: int | None,
    count: Count,
    leases: LeaseCalls | None,
    sharding: int = 0,
) -> Iterator[Item]:
    """Yields this worker's batches, each with its number of samples. ``total``: the length of ``batches``, if known."""
    for batch in of_stream(batches, part, epoch, total, leases, sharding):
        if leases is not None:
            leases.begin_lease()
        yield batch, count(batch)


def of_stream(
    batches: Iterable[T], part: DataShard, epoch: int, total: int | None, leases: LeaseCalls | None, sharding: int = 0
) -> Iterator[T]:
    """Yields this worker's batches out of all workers' ``batches``. With ``leases``, the worker reserves them one by
    one, and the caller must call ``begin_lease`` for each.
    """
    wanted = leases.draw(None) if leases is not None else None
    for ordinal, batch in enumerate(batches):
        if leases is None:
            if part.owns_batch(ordinal, total, epoch, sharding):
                yield batch
        elif ordinal == wanted:
            yield batch
            wanted = leases.draw(None, ordinal + 1)
    if leases is not None and wanted is not None:
        leases.drop()
