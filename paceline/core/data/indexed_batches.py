"""Reads any batch of an epoch by its index, with ``--batches-per-step V``. Step k has the batches [k V, k V + V).

The RNGs are seeded for each batch, so that augmentations and dropout do not depend on the worker that reads it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count as count_up
from itertools import islice
from typing import Any, Protocol, TypeAlias

from paceline.core.data.seeds import seed_draws
from paceline.errors import ConfigError
from paceline.protocol.batch_claims import BatchClaim

Item: TypeAlias = "tuple[Any, int]"  # a batch and its number of samples


class StepReader(Protocol):
    """Reads the batches of one epoch. Steps are numbered from 0, and are read in rising order."""

    reads_ahead: bool  # True if batches are prefetched, so that reading an unexpected one is slow

    def count(self, step: int) -> int:
        """Returns the number of batches in this step; 0 after the last step."""

    def read_batch(self, step: int, turn: BatchClaim) -> Item: ...


class Turns(Protocol):
    """Tells a loader which batches of a step its worker computes."""

    def of_step(self, count: int, reads_ahead: bool) -> Iterator[BatchClaim]:
        """Yields the batches that this worker must compute, out of the step's ``count``, until the script takes the
        step. Raises NotTrained, ConfigError.
        """


class NotTrained(Exception):
    """Raised if the script computes no gradient for the first batch, so it is not training on this loader."""


def in_steps(reader: StepReader, turns: Turns, first: int, begins: Callable[[], None]) -> Iterator[Item]:
    """Yields this worker's batches, from step ``first`` on. Calls ``begins`` before each step."""
    for step in count_up(first):
        count = reader.count(step)
        if not count:
            return
        begins()
        try:
            for turn in turns.of_step(count, reader.reads_ahead):
                batch, samples = reader.read_batch(step, turn)
                yield batch, 0 if turn.is_spare else samples
        except NotTrained:
            yield from _rest_in_turn(reader, step, turn)
            return


def _rest_in_turn(reader: StepReader, first: int, turn: BatchClaim) -> Iterator[Item]:
    """Yields this worker's remaining batches of the epoch, assigned round-robin. Starts in step ``first``, and skips
    the batch of ``turn``, which was already read.
    """
    for step in count_up(first):
        count = reader.count(step)
        if not count:
            return
        for batch in range(turn.place, count, turn.members):
            if (step, batch) != (first, turn.batch):
                yield reader.read_batch(step, BatchClaim(batch, turn.place, turn.members))


class StreamSteps:
    """Reads a stream's batches step by step. Every worker reads all of them, and keeps those of the current step.
    ``samples`` counts the samples of a batch. ``seed``: the epoch's seed.
    """

    reads_ahead = False

    def __init__(self, batches: Iterator[Any], samples: Callable[[Any], int], per_step: int, seed: int) -> None:
        self._batches, self._samples, self._per_step, self._seed = batches, samples, per_step, seed
        self._step, self._kept = -1, list[Any]()

    def count(self, step: int) -> int:
        while self._step < step:
            self._step, self._kept = self._step + 1, list(islice(self._batches, self._per_step))
        return len(self._kept)

    def read_batch(self, step: int, turn: BatchClaim) -> Item:
        seed_draws(self._seed, 2 * (step * self._per_step + turn.batch) + 1)
        return self._kept[turn.batch], self._samples(self._kept[turn.batch])


@dataclass(frozen=True)
class NumberedLoader:
    """A DataLoader whose batches can be read in any order.

    ``numbers``: the sample indices of each batch of the epoch. ``read(make_sampler)`` iterates over the loader with
    that sampler. ``samples(batch, indices)`` counts the samples of a batch.
    """

    numbers: Sequence[Any]
    read: Callable[[Callable[[], Iterator[Any]]], Iterator[Any]]
    samples: Callable[[Any, Any], int]
    has_processes: bool


class LoaderSteps:
    """Reads a DataLoader's batches by step and index. Its processes prefetch the batches that this worker gets if no
    worker joins or leaves; asking for any other batch restarts them. ``seed``: the epoch's seed.
    """

    def __init__(self, loader: NumberedLoader, per_step: int, seed: int) -> None:
        self._loader, self._per_step, self._seed = loader, per_step, seed
        self.reads_ahead = loader.has_processes
        self._batches: Iterator[Any] = iter(())
        self._asked = deque[int]()  # batches that the DataLoader has taken from its sampler, and not yet returned
        self._wanted: int | None = None  # the batch that the sampler must yield next
        self._has_more = False  # True while the sampler can yield
        self._turn = BatchClaim(0, 0, 1)

    def count(self, step: int) -> int:
        return min(max(len(self._loader.numbers) - step * self._per_step, 0), self._per_step)

    def read_batch(self, step: int, turn: BatchClaim) -> Item:
        number, self._turn = step * self._per_step + turn.batch, turn
        if number not in self._asked:
            self._wanted = number
            if self._asked or not self._has_more:
                self._asked.clear()
                self._has_more = True  # set first: processes that prefetch may exhaust the sampler within ``read``
                self._batches = self._loader.read(self._sampler)
        while True:
            batch = next(self._batches, None)
            if not self._asked:
                raise ConfigError(
                    "--batches-per-step cannot choose the batches of this DataLoader",
                    why="its class does not return one batch for each item of its sampler",
                    fix="wrap a plain iterable: loader = run.wrap(list(loader)), or a class with __iter__",
                )
            if self._asked.popleft() == number:
                break
        seed_draws(self._seed, 2 * number + 1)
        return batch, self._loader.samples(batch, self._loader.numbers[number])

    def _sampler(self) -> Iterator[Any]:
        number = 0
        while True:
            number = self._after(number) if self._wanted is None else self._wanted
            self._wanted = None
            if number >= len(self._loader.numbers):
                self._has_more = False
                return
            self._asked.append(number)
            seeded = _Seeded(self._seed, 2 * number, self._filled(number))
            yield seeded if self.reads_ahead else _seeding(*seeded.arguments)

    def _after(self, number: int) -> int:
        """Predicts the index of the batch that this worker reads after batch ``number``."""
        (step, batch), place, members = divmod(number, self._per_step), self._turn.place, self._turn.members
        later = [one for one in range(place, self.count(step), members) if one > batch]
        if later:
            return step * self._per_step + later[0]
        return (step + 1) * self._per_step + place % max(self.count(step + 1), 1)

    def _filled(self, number: int) -> Any:
        """Returns a batch's sample indices. An empty batch (``--split-batches``) gets one dummy sample that does not
        count in the gradient.
        """
        numbers = self._loader.numbers[number]
        return self._loader.numbers[0][:1] if isinstance(numbers, list) and not numbers else numbers


class _Seeded:
    """A batch's sample indices, which seed the RNGs when they are unpickled. A DataLoader process unpickles them, to
    plain indices, just before it reads the batch. So the data set needs no wrapper.
    """

    def __init__(self, seed: int, stream: int, numbers: Any) -> None:
        self.arguments = seed, stream, numbers

    def __reduce__(self) -> tuple[Any, ...]:
        return _seeding, self.arguments


def _seeding(seed: int, stream: int, numbers: Any) -> Any:
    seed_draws(seed, stream)
    return numbers
