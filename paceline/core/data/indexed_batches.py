"""Reads any batch of an epoch by its index, with ``--batches-per-step V``. Step k has the batches [k V, k V + V).

The RNGs are seeded for each batch, so that augmentations and dropout do not depend on the worker that reads it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count as count_up
from itertools import islice
from typing import Any, Protocol

from paceline.core.data.seeds import seed_stream
from paceline.errors import ConfigError
from paceline.protocol.batch_claims import BatchClaim

type CountedBatch = tuple[Any, int]  # a batch and its number of samples


class StepBatchReader(Protocol):
    """Reads the batches of one epoch. Steps are numbered from 0, and are read in rising order."""

    is_prefetching: bool  # True if batches are prefetched, so that reading an unexpected one is slow

    def num_batches_in_step(self, step: int) -> int:
        """Returns the number of batches in this step; 0 after the last step."""

    def read_batch(self, step: int, claim: BatchClaim) -> CountedBatch: ...


class BatchClaimSource(Protocol):
    """Tells a loader which batches of a step its worker computes."""

    def iter_step_claims(self, num_batches: int, prefetches: bool) -> Iterator[BatchClaim]:
        """Yields the batches that this worker must compute, out of the step's ``num_batches``, until the script takes
        the step. Raises NotTrainingError, ConfigError.
        """


class NotTrainingError(Exception):
    """Raised if the script computes no gradient for the first batch, so it is not training on this loader."""


def iter_claimed_batches(
    reader: StepBatchReader, claimer: BatchClaimSource, first_step: int, before_step: Callable[[], None]
) -> Iterator[CountedBatch]:
    """Yields this worker's batches, from step ``first_step`` on. Calls ``before_step`` before each step."""
    for step in count_up(first_step):
        num_batches = reader.num_batches_in_step(step)
        if not num_batches:
            return
        before_step()
        try:
            for claim in claimer.iter_step_claims(num_batches, reader.is_prefetching):
                batch, samples = reader.read_batch(step, claim)
                yield batch, 0 if claim.is_spare else samples
        except NotTrainingError:
            yield from _iter_rest_round_robin(reader, step, claim)
            return


def _iter_rest_round_robin(reader: StepBatchReader, first_step: int, claim: BatchClaim) -> Iterator[CountedBatch]:
    """Yields this worker's remaining batches of the epoch, assigned round-robin. Starts in step ``first_step``, and
    skips the batch of ``claim``, which was already read.
    """
    for step in count_up(first_step):
        num_batches = reader.num_batches_in_step(step)
        if not num_batches:
            return
        for batch in range(claim.worker_index, num_batches, claim.num_workers):
            if (step, batch) != (first_step, claim.batch_index):
                yield reader.read_batch(step, BatchClaim(batch, claim.worker_index, claim.num_workers))


class StreamStepReader:
    """Reads a stream's batches step by step. Every worker reads all of them, and keeps those of the current step.
    ``count_samples`` counts the samples of a batch. ``seed``: the epoch's seed.
    """

    is_prefetching = False

    def __init__(
        self, batches: Iterator[Any], count_samples: Callable[[Any], int], batches_per_step: int, seed: int
    ) -> None:
        self._batches = batches
        self._count_samples = count_samples
        self._batches_per_step = batches_per_step
        self._seed = seed
        self._buffered_step = -1
        self._step_batches = list[Any]()

    def num_batches_in_step(self, step: int) -> int:
        while self._buffered_step < step:
            self._step_batches = list(islice(self._batches, self._batches_per_step))
            self._buffered_step += 1
        return len(self._step_batches)

    def read_batch(self, step: int, claim: BatchClaim) -> CountedBatch:
        seed_stream(self._seed, 2 * (step * self._batches_per_step + claim.batch_index) + 1)
        return self._step_batches[claim.batch_index], self._count_samples(self._step_batches[claim.batch_index])


@dataclass(frozen=True)
class RandomAccessLoader:
    """A DataLoader whose batches can be read in any order.

    ``sample_indices_per_batch``: the sample indices of each batch of the epoch. ``iter_with_sampler(make_sampler)``
    iterates over the loader with that sampler. ``count_samples(batch, indices)`` counts the samples of a batch.
    """

    sample_indices_per_batch: Sequence[Any]
    iter_with_sampler: Callable[[Callable[[], Iterator[Any]]], Iterator[Any]]
    count_samples: Callable[[Any, Any], int]
    has_worker_processes: bool


class LoaderStepReader:
    """Reads a DataLoader's batches by step and index. The loader's processes prefetch the batches that this worker is
    expected to get, assuming that no worker joins or leaves. Asking for any other batch restarts the processes.
    ``seed``: the epoch's seed.
    """

    def __init__(self, loader: RandomAccessLoader, batches_per_step: int, seed: int) -> None:
        self._loader = loader
        self._batches_per_step = batches_per_step
        self._seed = seed
        self.is_prefetching = loader.has_worker_processes
        self._batch_iterator: Iterator[Any] = iter(())
        # Batches that the DataLoader has taken from its sampler, and not yet returned.
        self._in_flight_batch_indices = deque[int]()
        self._requested_batch_index: int | None = None  # the batch that the sampler must yield next
        self._is_sampler_active = False  # True while the sampler can yield
        self._last_claim = BatchClaim(0, 0, 1)

    def num_batches_in_step(self, step: int) -> int:
        return min(
            max(len(self._loader.sample_indices_per_batch) - step * self._batches_per_step, 0), self._batches_per_step
        )

    def read_batch(self, step: int, claim: BatchClaim) -> CountedBatch:
        batch_index = step * self._batches_per_step + claim.batch_index
        self._last_claim = claim
        if batch_index not in self._in_flight_batch_indices:
            self._requested_batch_index = batch_index
            if self._in_flight_batch_indices or not self._is_sampler_active:
                self._in_flight_batch_indices.clear()
                # Set ``_is_sampler_active`` first: prefetching may exhaust the sampler before ``read`` returns.
                self._is_sampler_active = True
                self._batch_iterator = self._loader.iter_with_sampler(self._iter_sample_indices)
        while True:
            batch = next(self._batch_iterator, None)
            if not self._in_flight_batch_indices:
                raise ConfigError(
                    "--batches-per-step cannot choose the batches of this DataLoader",
                    why="its class does not return one batch for each item of its sampler",
                    fix="wrap a plain iterable: loader = run.wrap(list(loader)), or a class with __iter__",
                )
            if self._in_flight_batch_indices.popleft() == batch_index:
                break
        seed_stream(self._seed, 2 * batch_index + 1)
        return batch, self._loader.count_samples(batch, self._loader.sample_indices_per_batch[batch_index])

    def _iter_sample_indices(self) -> Iterator[Any]:
        batch_index = 0
        while True:
            batch_index = (
                self._predict_next_batch(batch_index)
                if self._requested_batch_index is None
                else self._requested_batch_index
            )
            self._requested_batch_index = None
            if batch_index >= len(self._loader.sample_indices_per_batch):
                self._is_sampler_active = False
                return
            self._in_flight_batch_indices.append(batch_index)
            seeded = _SeedOnUnpickle(self._seed, 2 * batch_index, self._indices_or_dummy(batch_index))
            yield seeded if self.is_prefetching else _seed_and_return_indices(*seeded.arguments)

    def _predict_next_batch(self, batch_index: int) -> int:
        """Predicts the index of the batch that this worker reads after batch ``batch_index``."""
        step, batch = divmod(batch_index, self._batches_per_step)
        member_index = self._last_claim.worker_index
        members = self._last_claim.num_workers
        later = [
            candidate for candidate in range(member_index, self.num_batches_in_step(step), members) if candidate > batch
        ]
        if later:
            return step * self._batches_per_step + later[0]
        return (step + 1) * self._batches_per_step + member_index % max(self.num_batches_in_step(step + 1), 1)

    def _indices_or_dummy(self, batch_index: int) -> Any:
        """Returns a batch's sample indices. An empty batch (``--split-batches``) gets one dummy sample that does not
        count in the gradient.
        """
        indices = self._loader.sample_indices_per_batch[batch_index]
        return self._loader.sample_indices_per_batch[0][:1] if isinstance(indices, list) and not indices else indices


class _SeedOnUnpickle:
    """Holds a batch's sample indices. Unpickling it seeds the RNGs and returns the plain indices. A DataLoader process
    does that just before it reads the batch, so the data set needs no wrapper for seeding.
    """

    def __init__(self, seed: int, stream: int, indices: Any) -> None:
        self.arguments = seed, stream, indices

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_and_return_indices, self.arguments


def _seed_and_return_indices(seed: int, stream: int, indices: Any) -> Any:
    seed_stream(seed, stream)
    return indices
