"""Plans an epoch: its global order of samples, the batches cut from that order, and this worker's batches.

Every worker computes the same order from the run's seed and the epoch. A sampler that the script wrote is read once an
epoch, with the same random seed on all workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass, replace
from functools import reduce
from itertools import islice
from typing import Any
from zlib import crc32

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from paceline.core.data.assign import cut
from paceline.core.data.batch_sharder import of_stream
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.fingerprint import settings_of
from paceline.core.data.load_balancing import SizesOf, move_bounds, together
from paceline.core.data.loader_iterator import LeaseCalls
from paceline.core.data.seeds import drawn_alike, seeded
from paceline.core.data.split_batches import cut_into_pieces, in_pieces

_MARKED = 64  # items hashed to compare workers' sample orders: this many of a list, or all of an index array
_MOST = 1 << 22  # maximum number of sample indices to hold in a list; a longer sampler is read batch by batch
# RNG -> index of the first loader that uses it. Entries (5 KB each) are never freed, since generators do not support
# weak references before torch 2.13.
_first_with: dict[torch.Generator, int] = {}


@dataclass(frozen=True)
class EpochOrder:
    """The order of an epoch's samples, which all workers share.

    ``items``: the sample indices as int64[n], or a list if the sampler yields anything else. They are cut into batches
    of ``size``; if that is None, they are batches already. ``pieces``: slices per batch (``--split-batches``).
    """

    items: Any
    size: int | None = None
    drop_last: bool = False
    pieces: int = 1

    def batches(self, workers: int) -> Sequence[Any]:
        if self.size is None:
            return self.items if self.pieces == 1 else [*in_pieces(self.items, self.pieces)]
        if self.pieces > 1:
            whole = cut(len(self.items), self.size, 1, self.drop_last)
            return _Batches(self.items, cut_into_pieces(whole, self.pieces))
        return _Batches(self.items, cut(len(self.items), self.size, workers, self.drop_last))

    def without(self, trained: TrainedBatches, total: int) -> EpochOrder:
        """Returns the order without samples that were trained on. ``total``: the number of samples in the data set."""
        if self.pieces > 1:
            pieces = self.batches(self.pieces)
            return EpochOrder([*trained.batches_left(pieces, len(pieces))])
        if self.size is not None and isinstance(self.items, np.ndarray):
            left = trained.samples_left(self.items, self.size, total, drop_last=self.drop_last)
            return replace(self, items=left)
        as_then = self if self.size is None else replace(self, size=trained.size or self.size)
        batches = as_then.batches(trained.sharing)
        kept = list(trained.batches_left(batches, len(batches)))
        return replace(self, items=kept if self.size is None else [item for batch in kept for item in batch])


class _Batches(Sequence[list[Any]]):
    def __init__(self, items: Any, bounds: NDArray[np.int64]) -> None:
        self._items, self._bounds = items, bounds
        self.sizes_of: SizesOf | None = None  # with ``--balance``: returns the per-worker sizes of a global batch
        self.workers = 1

    def __len__(self) -> int:
        return len(self._bounds) - 1

    def __getitem__(self, ordinal: Any) -> list[Any]:
        if self.sizes_of is not None:
            window = ordinal // self.workers
            move_bounds(self._bounds, window, self.sizes_of(window))
        batch = self._items[self._bounds[ordinal] : self._bounds[ordinal + 1]]
        return batch.tolist() if isinstance(batch, np.ndarray) else batch  # type: ignore[no-any-return]


class EpochPlan:
    """Replaces the sampler of a wrapped DataLoader, and yields the sample indices of each of this worker's batches.

    If ``batch_size`` is None, yields single indices. ``source``: the script's loader. ``orders``: epoch -> what the
    script's sampler yielded. ``batches``: the number of batches in an epoch, for a sampler that never ends.
    """

    def __init__(
        self,
        source: DataLoader[Any],
        part: DataShard,
        orders: dict[int, Any] | None = None,
        index: int = 0,
        batches: int | None = None,
    ) -> None:
        self._orders: dict[int, Any] = {} if orders is None else orders
        self._may_draw_again = orders is None
        self._settings: list[object] = []  # data set size and sampler attributes when the sampler was last read
        self._source, self._part, self._index, self._batches = source, part, index, batches
        # As in one process, loaders that share a generator get different orders, and loaders whose generators have the
        # same seed get equal ones.
        self._first = min((_first_with.setdefault(one, index) for one in _generators(source)), default=0)
        self._found: dict[str, tuple[object, Any]] = {}  # a cache: scripts call ``len(loader)`` at every batch
        self.start(0, part)
        self._is_endless = False  # True if the script's sampler yields too much to list

    def start(
        self,
        epoch: int,
        part: DataShard,
        leases: LeaseCalls | None = None,
        skip: int = 0,
        before: Callable[[], None] = lambda: None,
        ordered: Callable[[], None] = lambda: None,
    ) -> deque[int | None]:
        """Makes the next iteration yield the shard ``part`` of ``epoch``, without its first ``skip`` batches.

        Returns a queue that receives the size of each yielded batch. ``before`` is called before the order is drawn,
        and ``ordered`` before each batch is read.
        """
        self._found.clear()  # clears cached lengths and orders: the data set may have grown
        if self._may_draw_again and not part.before and epoch in self._orders and self._settings != self._now():
            del self._orders[epoch]  # the script has changed the sampler since an evaluation cached this order
        counts = deque[int | None]()
        self._started = epoch, part, leases, skip, before, ordered, counts
        self._sampler: Callable[[], Iterator[Any]] | None = None
        return counts

    def numbered(self, epoch: int, part: DataShard) -> Sequence[Any] | None:
        """Returns the sample indices of all workers' batches in the epoch; None if the sampler is too long to list."""
        self.start(epoch, part)
        order = self._left(epoch, part)
        return None if order is None else order.batches(part.sharing)

    def follow(self, sampler: Callable[[], Iterator[Any]]) -> None:
        """Makes the next iteration yield what ``sampler()`` yields."""
        self._sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        return (self._sampler or self._of_shard)()

    def _of_shard(self) -> Iterator[Any]:
        epoch, part, leases, skip, before, ordered, counts = self._started
        before()
        sample: Any = None
        for batch in self._mine(epoch, part, leases, skip):
            ordered()
            if self._source.batch_sampler is None:
                counts.append(None)
                yield batch
            elif len(batch) or sample is not None:
                counts.append(len(batch))
                sample = batch[:1] if len(batch) else sample
                # An empty batch is replaced by one dummy sample, whose gradient does not count, so that this worker
                # still takes part in the step.
                yield batch if len(batch) else sample

    def __len__(self) -> int:
        return self.length(*self._started[:2])

    @property
    def _replaced(self) -> Any:
        """The script's original sampler, to which attributes such as ``batch_size`` and ``set_epoch`` are forwarded."""
        return self._source.sampler if self._source.batch_sampler is None else self._source.batch_sampler

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._replaced, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._replaced, name, value)

    def length(self, epoch: int, part: DataShard) -> int:
        """Returns how many batches this worker has in an epoch; with ``round_robin``, the maximum over workers."""
        sampler: Any = self._source.batch_sampler
        if part.assign == "round_robin":
            return part.count(len(self._source) * part.pieces(self._index, epoch), epoch)
        if not _is_plain(sampler):
            return self.dealt(epoch, part)

        def count() -> int:
            return len(cut(part.count(self._samples, epoch), sampler.batch_size, 1, sampler.drop_last)) - 1

        return int(self._find("length", (epoch, part), count))

    def dealt(self, epoch: int, part: DataShard) -> int:
        """Returns the exact number of batches in the shard ``part`` of the epoch, including skipped ones."""
        order = self._left(epoch, part)
        if order is None:
            return part.dealt(len(self._source) * part.pieces(self._index, epoch), epoch)
        return int(self._find("dealt", (epoch, part), lambda: len(self._share(order, epoch, part)[1])))

    def mark(self) -> int:
        """Returns a hash of the current epoch's sample order, for checking that all workers agree on it. Returns 0 if
        the sampler is too long to list.
        """
        epoch, part, *_ = self._started
        order = self._left(epoch, part)
        if order is None:
            return 0
        items = order.items.tobytes() if isinstance(order.items, np.ndarray) else repr(order.items[:_MARKED]).encode()
        return crc32(items, (order.size or 0) if part.assign == "round_robin" else 0)

    def _mine(self, epoch: int, part: DataShard, leases: LeaseCalls | None, skip: int) -> Iterator[Any]:
        order, source = self._left(epoch, part if leases is None else part.whole), self._source
        if order is None:
            needed = drawn_alike(lambda: iter(self._replaced), self._seed(epoch), *_generators(source))
            if (pieces := part.pieces(self._index, epoch)) > 1:
                needed = in_pieces(needed, pieces)
            return islice(of_stream(needed, part, epoch, None, leases), skip, None)
        if leases is None:
            batches, ordinals = self._share(order, epoch, part)
            if part.sizes is not None and isinstance(batches, _Batches) and isinstance(order.items, np.ndarray):
                sizes_of = part.sizes.window_sizes(self._index, epoch, len(part.before))
                batches.sizes_of = None if sizes_of is None else together(sizes_of)
                batches.workers = part.workers
            return (batches[ordinal] for ordinal in ordinals[skip:])
        everything = order.batches(part.sharing)
        return (everything[ordinal] for ordinal in iter(lambda: leases.draw(len(everything)), None))

    def _share(self, order: EpochOrder, epoch: int, part: DataShard) -> tuple[Sequence[Any], Sequence[int]]:
        """Returns a list of batches, and the positions of this worker's batches in the list."""
        sharding = part.deal(self._index, epoch)
        if isinstance(order.items, np.ndarray) and part.assign != "round_robin":
            mine = part.mine(order.items, self._samples, epoch, sharding)
            batches = replace(order, items=order.items[mine]).batches(1)
            return batches, range(len(batches))
        batches = order.batches(part.sharing)
        mine = part.mine(np.arange(len(batches)), len(batches), epoch, sharding)
        return batches, np.flatnonzero(mine).tolist()

    def _find(self, what: str, key: object, find: Callable[[], Any]) -> Any:
        if what not in self._found or self._found[what][0] != key:
            self._found[what] = (key, find())
        return self._found[what][1]

    # --- the order of an epoch ---

    def _left(self, epoch: int, part: DataShard) -> EpochOrder | None:
        """Returns the epoch's order without the samples already trained on; None if the sampler is too long to list."""
        trained = part.trained_in(self._index, epoch)

        def find() -> EpochOrder | None:
            order = self._order(epoch)
            if order is not None:
                order = replace(order, pieces=part.pieces(self._index, epoch))
            return None if order is None else reduce(lambda left, one: left.without(one, self._samples), trained, order)

        left: EpochOrder | None = self._find("left", (epoch, trained), find)
        return left

    def _order(self, epoch: int) -> EpochOrder | None:
        sampler: Any = self._source.batch_sampler
        if type(sampler) is not BatchSampler:
            drawn = self._draw(self._source.sampler if sampler is None else sampler, epoch)
            return None if drawn is None else EpochOrder(drawn)
        inner: Any = sampler.sampler
        numbers: Any
        if type(inner) is SequentialSampler:
            numbers = np.arange(len(inner))
        elif _is_plain(sampler):
            generator = torch.Generator().manual_seed(self._seed(epoch))
            numbers = torch.randperm(len(inner), generator=generator).numpy()
        else:
            numbers = self._draw(inner, epoch)
            if numbers is None:
                return None
            if all(isinstance(number, int | np.integer) and number >= 0 for number in numbers):
                numbers = np.array(numbers, dtype=np.int64)
        return EpochOrder(numbers, sampler.batch_size, sampler.drop_last)

    def _seed(self, epoch: int) -> int:
        return self._part.order_seed(self._index, epoch, self._first)

    def _draw(self, sampler: Any, epoch: int) -> list[Any] | None:
        """Returns all that the script's own sampler yields in this epoch; None if that is too much to list. Reads the
        sampler only once an epoch, since reading can change the sampler's state."""
        if epoch not in self._orders and not self._is_endless:
            with seeded(self._seed(epoch), *_generators(self._source)):
                if self._batches is not None:
                    drawn: list[Any] | None = list(islice(sampler, self._batches))
                else:
                    drawn = _listed(sampler, min(_MOST, 4 * self._samples or _MOST))
            self._is_endless = drawn is None
            for old in [known for known in self._orders if known < epoch - 1]:
                del self._orders[old]
            self._orders[epoch] = drawn
            self._settings = self._now()
        return self._orders.get(epoch)

    def _now(self) -> list[object]:
        return [self._samples, *map(settings_of, samplers_of(self._source))]

    @property
    def _samples(self) -> int:
        """The number of samples in the data set; 0 if it has no length."""
        dataset = self._source.dataset
        return len(dataset) if isinstance(dataset, Sized) else 0


def _listed(sampler: Iterable[Any], most: int) -> list[Any] | None:
    """Returns a sampler's output as a list; None if it exceeds ``most`` indices, since the sampler may never end."""
    listed, numbers = [], 0
    for item in sampler:
        listed.append(item)
        numbers += len(item) if isinstance(item, list | tuple) or getattr(item, "ndim", 0) > 0 else 1
        if numbers > most:
            return None
    return listed


def _is_plain(sampler: Any) -> bool:
    """True for the sampler that a DataLoader creates by default, with or without ``shuffle=True``."""
    if type(sampler) is not BatchSampler:
        return False
    inner: Any = sampler.sampler
    if type(inner) is RandomSampler:
        return not inner.replacement and inner.generator is None and inner.num_samples == len(inner.data_source)
    return type(inner) is SequentialSampler


def samplers_of(loader: DataLoader[Any]) -> list[Any]:
    """Returns the loader's samplers, and the samplers inside them."""
    found: list[Any] = []
    for sampler in (loader.sampler, loader.batch_sampler):
        inner: Any = sampler
        while inner is not None and len(found) < 10:
            found.append(inner)
            inner = getattr(inner, "sampler", None)
    return found


def _generators(loader: DataLoader[Any]) -> list[torch.Generator]:
    """Returns the random generators that the script has given to a loader or its samplers. Other loaders may use the
    same generators, so their states can differ between workers."""
    found = [loader.generator]
    for sampler in samplers_of(loader):
        found += getattr(sampler, "__dict__", {}).values()
    return list({id(one): one for one in found if isinstance(one, torch.Generator)}.values())
