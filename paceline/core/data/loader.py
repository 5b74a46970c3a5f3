"""Replaces the script's loader by an object that looks the same, but yields only this worker's batches.

The object that replaces a DataLoader has its class and attributes. An ``__iter__`` of that class still runs.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import chain, islice
from typing import Any
from weakref import WeakMethod, proxy, ref

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from paceline.core.data.batch_copies import may_reuse_buffers
from paceline.core.data.batch_sharder import BatchSharder, ByBatch, has_separate_batches, streamed
from paceline.core.data.batch_sharder import Count as Count
from paceline.core.data.data_shard import DataShard
from paceline.core.data.epoch_plan import EpochPlan, samplers_of
from paceline.core.data.indexed_batches import LoaderSteps, NumberedLoader, StepReader
from paceline.core.data.loader_iterator import Item, LeaseCalls, LoaderCalls
from paceline.core.data.sample_count import count_samples, samples_kept
from paceline.errors import ConfigError


def share(
    loader: Any,
    index: int,
    part: DataShard,
    passes: LoaderCalls,
    count: Count | None,
    orders: dict[int, Any] | None = None,
) -> Any:
    """Returns a replacement for the script's loader that yields only this worker's batches. Raises ConfigError."""
    sharder = deal(loader, index, part, passes, count, orders)
    sharder.whole = loader
    if not is_data_loader(loader):
        return (_Iterator if hasattr(loader, "__next__") else _Iterable)(sharder, loader)
    fields = vars(sharder.reader if isinstance(sharder, BySample) else twin_of(loader))
    return _face(type(loader), fields, sharder)


def deal(
    loader: Any,
    index: int,
    part: DataShard,
    passes: LoaderCalls,
    count: Count | None,
    orders: dict[int, Any] | None = None,
) -> BatchSharder:
    """Returns an object that divides the loader's batches among workers. Raises ConfigError if the loader is not
    iterable, or is already sharded by a DistributedSampler.

    ``orders``: epoch -> what the script's sampler yielded; shared by all copies of the loader in this process.
    """
    if not is_data_loader(loader):
        if not hasattr(loader, "__iter__"):
            raise ConfigError(
                f"run.wrap cannot wrap an object of type {type(loader).__name__}",
                why="run.wrap takes models, optimizers, learning rate schedulers and loaders (any iterable of batches)",
                fix="model, optimizer, loader = run.wrap(model, optimizer, loader)",
            )
        return ByBatch(loader, index, part, passes, count)
    if any(isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1 for sampler in samplers_of(loader)):
        raise ConfigError(
            "the DataLoader has a DistributedSampler, but run.wrap already divides the data among the workers",
            fix=f"remove the sampler: DataLoader(dataset, batch_size={loader.batch_size or 32}, shuffle=True)",
        )
    if isinstance(loader.dataset, IterableDataset):
        source = twin_of(loader)
        # Start new DataLoader processes in each epoch: after a ``break``, the RNG states of persistent ones would
        # differ between workers.
        vars(source).update(generator=None, persistent_workers=False)
        return ByBatch(source, index, part, passes, count)
    return BySample(loader, index, part, passes, count, orders)


def is_data_loader(loader: Any) -> bool:
    """True for a DataLoader. False if a subclass has not called ``DataLoader.__init__``."""
    return isinstance(loader, DataLoader) and "dataset" in vars(loader)


class BySample(BatchSharder):
    """Divides the samples of a DataLoader. ``reader`` is a copy of the loader that reads only this worker's samples.

    ``reader`` shares the attributes of the object that the script gets, but has no reference to that object or to this
    ``BySample``. So torch ends the DataLoader's processes as soon as the script drops its loader.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        index: int,
        part: DataShard,
        passes: LoaderCalls,
        count: Count | None,
        orders: dict[int, Any] | None,
    ) -> None:
        super().__init__(index, part, passes, count)
        source, self._kind = twin_of(loader), type(loader)
        self._may_look_ahead, self._may_reuse_buffers = has_separate_batches(loader), may_reuse_buffers(loader)
        self.reader = _face(self._kind, vars(twin_of(loader)), proxy(self))
        self._fields = vars(self.reader)
        iterators = {name for name, value in vars(loader).items() if isinstance(value, _BaseDataLoaderIter)}
        kept = iterators - {"_iterator"}  # ``_iterator`` is torch's own, for ``persistent_workers``
        reader = ref(self.reader)
        self._kept = _Kept(lambda: DataLoader.__iter__(reader())) if kept else None  # type: ignore[arg-type]
        self._plan = EpochPlan(source, part, orders, index, batches=len(source) if kept else None)
        self._fields.update(dict.fromkeys(kept, self._kept))
        self._fields["sampler" if loader.batch_sampler is None else "batch_sampler"] = self._plan
        self._fields["persistent_workers"] |= bool(kept and loader.num_workers)

    def batches(self, leases: LeaseCalls | None, skip: int = 0, /) -> Iterator[Item]:
        epoch, part = self._now()
        ordered = (lambda: None) if self._restoring is None or self._has_one else self._restoring.restore_values
        counts = self._plan.start(epoch, part, leases, skip, self._passes.fetching, ordered)
        given = self._from_class()
        first = self._first_of(given)
        uses_sampler = not first or bool(counts)
        # Take the first batch out of the list: ``prefetch_tracker.py`` must see when the script drops its last
        # reference.
        batches = chain((first.pop() for _ in range(len(first))), given)
        if not uses_sampler:
            yield from streamed(batches, part, epoch, None, self.count or count_samples, leases)
            return
        if torch.is_grad_enabled() and not part.before:
            self._passes.reads(self._index, self._plan.mark())
        for batch in batches:
            samples = counts.popleft() if counts else None
            if leases is None or leases.begin_lease():
                if samples is None or self.count is not None:
                    samples = (self.count or count_samples)(batch)
                else:
                    samples = samples_kept(batch, samples)
                yield batch, samples

    def by_steps(self) -> StepReader:
        epoch, part = self._passes.epoch(self._index), self._part.of_steps
        numbers = self._plan.numbered(epoch, part)
        if numbers is None:
            raise ConfigError(
                "--batches-per-step cannot list the batches of an epoch: the DataLoader's sampler does not end",
                fix="use a sampler of finite length, and loop over epochs",
            )
        self._passes.reads(self._index, self._plan.mark())
        loader = NumberedLoader(numbers, self._read_with, self._samples_in, self._fields["num_workers"] > 0)
        return LoaderSteps(loader, part.per_step, part.order_seed(self._index, epoch))

    def _read_with(self, sampler: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        # The sampler is held by a weak reference, so that the DataLoader's processes end as soon as the script leaves
        # its loop.
        self._plan.follow(partial(_call_weakly, WeakMethod(sampler)))
        self._fields["in_order"] = True
        given = self._from_class()
        first = self._first_of(given)
        return chain((first.pop() for _ in range(len(first))), given)

    def _samples_in(self, batch: Any, numbers: Any) -> int:
        is_listed = self._fields["batch_sampler"] is not None
        if is_listed and not len(numbers):
            return 0
        if is_listed and self.count is None:
            return samples_kept(batch, len(numbers))
        return (self.count or count_samples)(batch)

    def length_for(self, part: DataShard) -> int:
        return self._plan.length(self._passes.epoch(self._index), part)

    def dealt(self) -> int:
        return self._plan.dealt(*self._now())

    def _first_of(self, batches: Iterator[Any]) -> list[Any]:
        """Returns a list with the first batch, or an empty list. Replaces the loader's ``generator`` during this read.
        torch seeds the DataLoader's processes from it, so otherwise all ranks would get the same augmentations.
        """
        generator, self._fields["generator"] = self._fields["generator"], self.seeds
        try:
            return list(islice(batches, 1))
        finally:
            self._fields["generator"] = generator

    def _from_class(self) -> Iterator[Any]:
        if self._kept is None:
            yield from _each(self._kind.__iter__(self.reader))
            return
        self._kept.restart_batches()
        has_yielded = True
        while has_yielded and not self._kept.is_over:
            has_yielded = False
            try:
                for batch in _each(self._kind.__iter__(self.reader)):
                    has_yielded = True
                    yield batch
            except RuntimeError:  # Python converts a StopIteration in a generator to RuntimeError
                if not self._kept.is_over:
                    raise


class _Kept(Iterator[Any]):
    """Replaces the iterator that some DataLoader classes keep for all epochs. Starts again in each epoch."""

    def __init__(self, start: Callable[[], Iterator[Any]]) -> None:
        self._start = start
        self.restart_batches()

    def restart_batches(self) -> None:
        self._batches: Iterator[Any] | None = None
        self.is_over = False

    def __next__(self) -> Any:
        if self._batches is None:
            self._batches = self._start()
        try:
            return next(self._batches)
        except StopIteration:
            self.is_over = True
            raise


def _call_weakly(method: WeakMethod[Callable[[], Iterator[Any]]]) -> Iterator[Any]:
    alive = method()
    return iter(()) if alive is None else alive()


def _each(batches: Iterator[Any]) -> Iterator[Any]:
    """Iterates with ``next`` only. ``iter`` would begin another epoch if the class returns itself from ``__iter__``."""
    with suppress(StopIteration):
        while True:
            yield next(batches)


def twin_of(loader: DataLoader[Any]) -> Any:
    """Copies the loader, but not its running iterators."""
    twin: Any = object.__new__(type(loader))
    known = vars(loader).items()
    vars(twin).update({name: None if isinstance(value, _BaseDataLoaderIter) else value for name, value in known})
    return twin


# --- what the script gets ---


class WrappedLoader:
    """Base class of the objects that replace the script's loaders. Yields this worker's batches."""

    __slots__ = ("_paceline",)  # a slot, since two wrappers may share one ``__dict__``

    _paceline: BatchSharder

    def __iter__(self) -> Iterator[Any]:
        return iter(self._paceline)

    def __len__(self) -> int:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        self._paceline.was_measured |= caller.partition(".")[0] not in ("paceline", "tqdm", "rich")  # progress bars
        return len(self._paceline)


@cache
def _face_of(kind: type) -> type:
    return type(kind.__name__, (WrappedLoader, kind), {"__module__": kind.__module__, "__doc__": kind.__doc__})


def _face(kind: type, fields: dict[str, Any], sharder: BatchSharder) -> Any:
    """Returns an object that looks like a loader of class ``kind``, and yields this worker's batches."""
    face: Any = object.__new__(_face_of(kind))
    fields["_is_accelerate_prepared"] = True  # stops accelerate's ``prepare()`` from replacing this loader
    object.__setattr__(face, "__dict__", fields)
    object.__setattr__(face, "_paceline", sharder)
    return face


class _Iterable(WrappedLoader):
    """Replaces an iterable that is not a DataLoader. All its attributes are those of the script's object."""

    def __init__(self, sharder: BatchSharder, source: Any) -> None:
        object.__setattr__(self, "_paceline", sharder)
        object.__setattr__(self, "_source", source)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._source, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._source, name, value)


class _Iterator(_Iterable):
    """Replaces an iterator, which the script reads with ``next``. After an epoch, ``next`` begins another epoch."""

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        known = vars(self)
        if known.get("_reading") is None:
            known["_reading"] = iter(self._paceline)
        try:
            return next(known["_reading"])
        except StopIteration:
            known["_reading"] = None
            raise
