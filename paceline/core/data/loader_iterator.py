"""Yields a worker's batches of one loader, and tells the worker when an epoch or evaluation begins and ends."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sized
from functools import partial
from typing import Any, Protocol

import torch

from paceline.core.data.batch_copies import copy_of
from paceline.core.data.indexed_batches import Item as Item
from paceline.core.data.indexed_batches import Turns
from paceline.core.data.prefetch_tracker import ReadAhead
from paceline.errors import ConfigError
from paceline.protocol.sharding import ShardAssignment


class LoaderCalls(Protocol):
    """The interface through which a wrapped loader talks to its worker. ``loader`` is always the loader's index."""

    ahead: ReadAhead

    @property
    def over(self) -> bool:
        """True once training is over. The script's loop then ends after its current batch."""

    def begin_loop(self, loader: int, length: int | None) -> bool:
        """Called when the script begins to iterate over a loader of this ``length``. Returns False if the loop gets
        only one dummy batch: training is over, or a restarted script is skipping finished epochs.
        """

    def epoch(self, loader: int) -> int:
        """Returns the number of finished epochs, the same for all workers at the same line of the script."""

    def skip(self, loader: int) -> int:
        """Returns how many batches to skip, because this worker trained on them before it was restarted."""

    def deal(self, loader: int) -> ShardAssignment | None:
        """Returns this worker's current shard of the epoch; None if the shard never changes during an epoch."""

    def restoring(self, loader: int) -> Restoring | None:
        """Returns what restores a restarted script's variables, if they were saved in this loop."""

    def fetching(self) -> None:
        """Called before the first batch is read. Restores the RNG states if a restarted script is catching up."""

    def reads(self, loader: int, mark: int) -> None:
        """Reports a hash (``mark``) of a stream's first batch or of an epoch's sample order, to check that all workers
        read the same data.
        """

    def fetched(self, loader: int) -> None:
        """Called for each new batch that this worker reads; not for a batch repeated after a dropped gradient."""

    def drawn(self, loader: int, samples: int) -> None:
        """Called when the script begins to train on a batch. ``samples``: the number of samples in this batch."""

    def step_boundary(self, loader: int) -> None:
        """Called when the script asks for the next batch, so between two optimizer steps."""

    def needs_dummy_batch(self, loader: int) -> bool:
        """Called when this worker has no batch left. True if the script's loop must still get one dummy batch."""

    def needs_all_batches(self, loader: int, given: int) -> bool:
        """True if the script takes its batches with ``next``, and would fail if a loop ended after one dummy batch.
        ``given``: how many it has got in this loop."""

    def leases(self, loader: int) -> LeaseCalls | None:
        """Returns the batch reservations for a training epoch with ``--assign lease``, otherwise None."""

    def turns(self, loader: int) -> Turns | None:
        """Returns the object that picks this worker's batches in each step (``--batches-per-step``), otherwise None."""

    def has_stepped(self, loader: int) -> bool:
        """True if the script has called ``optimizer.step()`` during its last iteration over this loader."""

    def has_evaluated(self, loader: int) -> bool:
        """True if the script began its last iteration over this loader in evaluation mode, or without gradients."""

    def more(self, loader: int) -> bool:
        """Called when this worker has read all its batches. Blocks until it is given batches of other workers (returns
        True), or until the epoch is over (returns False).
        """

    def verdict(self, loader: int) -> bool | None:
        """Returns True if this worker's latest gradient was applied, False if it was dropped, and None if the worker
        has sent no gradient since the last call.
        """

    def pending(self, loader: int) -> Pending | None:
        """Returns the batches to train on again if the next gradient is dropped; None if none is ever dropped."""

    def end_loop(self, loader: int) -> None:
        """Called at the end of an epoch or evaluation. After an epoch, blocks until all workers have finished it."""

    def leave(self, loader: int) -> None:
        """Called when the script leaves its loop over the loader early, for example with ``break``. Does not block."""


class Restoring(Protocol):
    """Restores a restarted script's variables before its first batch of a loop."""

    batches: int  # how many batches the script got before the restart, as far as its variables show

    def restore_values(self) -> None:
        """May be called once the epoch's order is drawn, so that the data set reads with its restored state."""

    def replay(self, batch: Any, *, is_dummy: bool) -> Generator[Any, None, bool]:
        """Yields the batches that the script must replay before it gets ``batch``. Returns True if that was one of
        them."""


class LeaseCalls(Protocol):
    """Reserves batches of an epoch one by one, so that a faster worker gets more (``--assign lease``)."""

    def draw(self, total: int | None, at_least: int = 0) -> int | None:
        """Reserves a batch with index >= ``at_least`` and returns the index; None if no batch is left."""

    def drop(self) -> None:
        """Cancels the latest reservation, since the data ended before that batch."""

    def begin_lease(self) -> bool:
        """Marks the oldest reserved batch as passed to the script. Returns False if another worker has stolen it."""

    def has_more(self) -> bool | None:
        """Returns whether this worker gets another batch, and reserves that batch; None if this process cannot know."""

    def draw_ahead(self) -> None:
        """Announces that the loader prefetches, and so reserves batches early. Called before the first reservation."""


class _BegunLater:
    """Wraps the batch reservations of a loader that prefetches one batch, and makes ``begin_lease`` a no-op.

    The real ``begin_lease`` is called when the script gets the batch. Until then another worker may steal it.
    """

    def __init__(self, leases: LeaseCalls) -> None:
        leases.draw_ahead()
        self._leases = leases

    def draw(self, total: int | None, at_least: int = 0) -> int | None:
        return self._leases.draw(total, at_least)

    def drop(self) -> None:
        self._leases.drop()

    def begin_lease(self) -> bool:
        return True

    def has_more(self) -> bool | None:
        return self._leases.has_more()

    def draw_ahead(self) -> None: ...


class Pending:
    """Batches that the script has read since this worker last sent a gradient. If the next gradient comes too late to
    be applied, the script gets these batches again, maybe in the next epoch."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        # How many of the stored batches are left from earlier epochs; None once a gradient was sent in this epoch.
        self._before: int | None = 0

    def begin_pass(self) -> None:
        self._before = len(self._items)

    def add(self, item: Item) -> None:
        self._items.append(item)

    def judge(self, *, counted: bool) -> list[Item]:
        """Called after a gradient was sent. ``counted``: True if it was applied. Returns the batches to repeat."""
        again = [] if counted else self._items
        self._items, self._before = [], None
        return again

    def forget(self) -> None:
        """Drops the current iteration's batches if no gradient was sent, as the script did not train on them."""
        if self._before is not None:
            del self._items[self._before :]


class WorkerLoader(ABC):
    """Yields one worker's batches of a loader. Each iteration is an epoch or an evaluation."""

    seen: Callable[[Any], Any] | None = None  # optional hook that may replace each batch before the script gets it
    # Prefetch hook, called with each batch; if possible, one iteration before the script gets that batch. The
    # script may never get that batch: after a ``break``, or if another worker steals it.
    coming: Callable[[Any], None] | None = None
    # True if the loader may be read one batch ahead, to call the prefetch hook early. This never applies to dummy or
    # repeated batches, to batches that worker 0 reads for other workers, or with ``--batches-per-step``.
    _may_look_ahead = False
    _may_reuse_buffers = False  # True if reading a batch may overwrite the previous one, which must then be copied
    # Hook called before each loop over the loader. It returns None, except in a forked copy of the script, where it
    # returns batches that replace the loader's.
    before_pass: Callable[[Any], Iterator[Any] | None] | None = None
    before_epoch: Callable[[], None] | None = None  # hook called before each loop that may compute gradients

    def __init__(self, index: int, passes: LoaderCalls) -> None:
        self._index, self._passes = index, passes
        self._number = 0  # number of loops that the script has begun over this loader
        self._is_open = False  # True while the script iterates over this loader
        self._has_one = False  # True if the script gets only one dummy batch
        self._dummy_count = 1  # how often the script may get that batch
        self._yielded = 0  # number of batches that this process has given the script in this iteration
        self._restoring: Restoring | None = None
        self._fetched = 0  # number of batches read or skipped in this worker's current shard of the epoch
        self._leases: LeaseCalls | None = None
        self._again: Sized = ()  # batches to repeat, since their gradient was not applied
        self._is_announced = False  # True if the prefetch hook ``coming`` was already called with the next batch

    @abstractmethod
    def batches(self, leases: LeaseCalls | None, skip: int = 0, /) -> Iterator[Item]:
        """Yields this worker's batches, without the first ``skip``. With ``leases``, reserves each batch first."""

    @abstractmethod
    def usual_length(self) -> int:
        """Returns how many batches this worker has in an epoch; with ``round_robin``, the maximum over workers."""

    @abstractmethod
    def dealt(self) -> int:
        """Returns how many batches this worker's current shard of the epoch has."""

    @property
    def _given(self) -> int:
        """How many batches the script got in this iteration, also before a restart."""
        return self._yielded + (0 if self._restoring is None else self._restoring.batches)

    def __len__(self) -> int:
        """Returns how many batches the script gets in an epoch. Before an epoch, this is ``usual_length()``.

        During an epoch the number is exact, so that ``number + 1 == len(loader)`` at the last batch. With ``--assign
        lease``, a batch is the last one if no other can be reserved now. Raises TypeError if the loader has no length.
        """
        if not self._is_open:
            return self.usual_length()
        if self._has_one:
            return self._dummy_count
        if self._leases is None:
            return self._given + len(self._again) + max(self.dealt() - self._fetched, 0)
        more = self._leases.has_more()
        if more is None:
            return max(self.usual_length(), self._given)
        return max(self.usual_length(), self._given + 1) if more or len(self._again) else self._given

    def __iter__(self) -> Iterator[Any]:
        batches = self.one_pass() if self.coming is None else map(self._announce_late, self.one_pass())
        return batches if self.seen is None else map(self.seen, batches)

    def _announce_late(self, batch: Any) -> Any:
        """Calls the prefetch hook ``coming`` with the batch that the script gets now, unless that was done earlier."""
        is_announced, self._is_announced = self._is_announced, False
        if self.coming is not None and not is_announced:
            self.coming(batch)
        return batch

    def one_pass(self) -> Iterator[Any]:
        """Yields this worker's batches of one epoch or evaluation. Tells the worker when it ends, also by a
        ``break``. Raises ConfigError if the script continues an epoch with leases after it has begun a newer loop.
        """
        if self.before_pass is not None and (batches := self.before_pass(self)) is not None:
            yield from batches
            return
        index, passes, ahead = self._index, self._passes, self._passes.ahead
        self._is_open = False
        self._number = number = self._number + 1
        ahead.end_deferred()
        training = passes.begin_loop(index, length_of(self))
        if self.before_epoch is not None and training and torch.is_grad_enabled():
            self.before_epoch()
        was_over = passes.over  # if training has ended, this loop is an evaluation or gets one dummy batch
        has_ended = False
        leases = passes.leases(index) if training else None
        self._open(leases, has_one=not training)
        restoring = self._restoring = passes.restoring(index)
        given = self._mine() if training else self.batches(None)
        if training and (pending := passes.pending(index)) is not None:
            given = self._with_repeated(given, pending)
        elif training:  # detect prefetching, unless batches are kept for retries, which would look the same
            ahead.begin_reading(index)
        try:
            for batch, samples in given:
                if restoring is not None and (yield from restoring.replay(batch, is_dummy=not training)):
                    if training:
                        continue
                    break
                if training:
                    passes.drawn(index, ahead.note_batch(index, batch, samples))
                else:
                    yield from self._dummies(batch)
                    break
                self._yielded += 1
                yield batch
                passes.step_boundary(index)
                if passes.over and not was_over:
                    break
                if leases is not None and self._number != number:
                    raise _read_twice(index)
            if training and passes.needs_dummy_batch(index):
                self._open(None, has_one=True)
                for batch, _ in self.batches(None):
                    if restoring is None or not (yield from restoring.replay(batch, is_dummy=True)):
                        yield from self._dummies(batch)
                    break
            has_ended = True
        finally:
            is_latest = self._number == number  # False if the script has begun a newer iteration since
            if has_ended or is_latest:
                self._is_open = False
            if is_latest and not has_ended:
                passes.leave(index)
        if training and ahead.held(index) and not passes.over:
            ahead.defer_end(index, partial(passes.drawn, index), partial(passes.end_loop, index))
        else:
            passes.end_loop(index)

    def _dummies(self, batch: Any) -> Iterator[Any]:
        """Yields a dummy batch: once, or for an epoch's usual length if the script counts on that."""
        while self._yielded < self._dummy_count - 1 and self._passes.needs_all_batches(self._index, self._yielded):
            self._yielded += 1
            yield batch if (copied := copy_of(batch)) is None else copied
        self._yielded += 1
        yield batch

    def _open(self, leases: LeaseCalls | None, *, has_one: bool) -> None:
        self._is_open = False
        self._dummy_count = (length_of(self) or 1) if has_one and self._passes.needs_all_batches(self._index, 0) else 1
        self._is_open, self._has_one, self._leases = True, has_one, leases
        self._yielded = self._fetched = 0
        self._again = ()

    def _mine(self) -> Iterator[Item]:
        """Yields this worker's batches, and then any that are reassigned to it from other workers during the epoch."""
        index, passes, leases = self._index, self._passes, self._leases
        more = True
        while more:
            skipped = self._fetched = 0 if leases is not None else passes.skip(index)
            coming = self.coming if self._may_look_ahead else None
            for item in self.batches(leases, skipped) if coming is None else self._one_ahead(leases, skipped, coming):
                passes.fetched(index)
                self._fetched += 1
                yield item
            is_kept = passes.ahead.end_reading(index)
            # Do not wait for more batches while the script still has one to train on: other workers may be waiting for
            # that step.
            may_wait = not is_kept and (leases is not None or not passes.ahead.held(index))
            more = may_wait and passes.more(index)

    def _one_ahead(self, leases: LeaseCalls | None, skip: int, coming: Callable[[Any], None]) -> Iterator[Item]:
        """Yields this worker's batches, reading one ahead and passing it to the prefetch hook ``coming``. Holds no
        reference to older batches, since ``prefetch_tracker.py`` must see when the script drops one.
        """
        items = self.batches(None if leases is None else _BegunLater(leases), skip)
        held = deque[Item]()

        def give() -> Iterator[Item]:
            if leases is None or leases.begin_lease():
                self._is_announced = True
                yield held.popleft()
            else:
                held.popleft()

        while True:
            try:
                held.append(next(items))
            except StopIteration:
                break
            except Exception:  # the script gets the error when it asks for the batch that could not be read
                if held:
                    yield from give()
                raise
            is_safe = not self._may_reuse_buffers or _copy_last(held)
            coming(held[-1][0])
            while len(held) > is_safe:
                yield from give()
        if held:
            yield from give()

    def _with_repeated(self, batches: Iterator[Item], pending: Pending) -> Iterator[Item]:
        """Yields the batches, and repeats those whose gradient was not applied."""
        pending.begin_pass()
        self._again = again = deque[Item]()
        while True:
            counted = self._passes.verdict(self._index)
            if counted is not None:
                again.extend(pending.judge(counted=counted))
            item = again.popleft() if again else next(batches, None)
            if item is None:
                return
            pending.add(item)
            yield item


def _read_twice(loader: int) -> ConfigError:
    return ConfigError(
        f"the script iterates over data loader {loader} again inside that loader's own epoch",
        why="with --assign lease, the default at bounded and async, a worker reserves batches for one loop at a time",
        fix="give the inner loop a loader of its own: second = run.wrap(DataLoader(dataset, batch_size=32))",
    )


def _copy_last(items: deque[Item]) -> bool:
    """Replaces the last batch by a copy. Returns False if it cannot be copied."""
    if (copy := copy_of(items[-1][0])) is not None:
        items[-1] = copy, items[-1][1]
    return copy is not None


def length_of(loader: Any) -> int | None:
    try:
        return len(loader)
    # AttributeError: a subclass has not called DataLoader.__init__.
    except (TypeError, NotImplementedError, AttributeError):
        return None
