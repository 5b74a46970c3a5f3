"""Detects training loaders whose epochs do not end in a barrier of all workers.

There are two cases. A script may call ``next(iter(loader))`` for every batch. Or it restarts a short loader while it
iterates over a longer one; workers then wait for each other only at the end of the longer loader.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

MAX_EMPTY = 1000  # after this many epochs in a row without a batch, a worker raises an error
_FIRST = 1 << 31  # epochs that a worker counts without the other workers are numbered from this value


@dataclass
class BegunPass:
    """The state of one loop of this worker's script over a loader: a training epoch or an evaluation."""

    length: int  # ``len(loader)``; -1 if this may differ between workers
    trains: bool  # True if the model was in training mode when the pass began
    begun: int  # number of batches, of all loaders, that the script had read before this pass
    steps: int  # number of this worker's optimizer steps before the pass
    marks: int  # version counter of the gradients when this pass began; every backward pass changes it
    trained_on: int | None  # number of the loader that the script trained on before this pass
    last: int = 0  # like ``begun``, but counted up to this loop's latest batch
    has_batch: bool = False
    was_a_look: bool = False  # True if the script took one batch and left, as ``next(iter(loader))`` does
    may_be_empty: bool = False  # True if the shard is empty, or this worker's dead predecessor had begun it


class UnsyncedEpochs:
    """Numbers the epochs that a worker finishes without waiting for the other workers. The number seeds the shuffle, so
    all workers shuffle alike and read different shards."""

    def __init__(self) -> None:
        self.latest: dict[int, BegunPass] = {}  # loader -> the script's latest loop over it
        self.beside: set[int] = set()  # short loaders that the script restarts while it iterates over a longer loader
        self.empty: dict[int, int] = {}  # loader -> number of training epochs in a row without a batch
        self._counts: dict[int, int] = {}  # loader -> epochs that this worker has finished alone since the last barrier
        self._met = 0  # how many epochs the run had finished at the last barrier

    def number(self, loader: int) -> int | None:
        """Returns the number of the next epoch over the loader if each worker counts its own epochs, otherwise None."""
        if loader not in self._counts:
            return None
        return _FIRST | (self._met << 12) + self._counts[loader] & _FIRST - 1

    def add_pass(self, loader: int, begun: BegunPass) -> None:
        before = self.latest.get(loader)
        is_again = begun.trains and before is not None and before.begun == begun.begun
        self.empty[loader] = self.empty.get(loader, 0) + 1 if is_again else 0
        self.latest[loader] = begun
        self.beside.discard(loader)

    def find_beside(self, loader: int, in_progress: Collection[int]) -> int | None:
        """Detects a short loader that the script restarts while it iterates over a longer one. Adds it to
        ``self.beside`` and returns its number; returns None if there is no new one. Of two equally long loaders, the
        one that was wrapped first counts as longer.
        """
        one = self.latest[loader]
        for index in in_progress:
            other = self.latest[index]
            if index != loader and one.trains and self.is_beside(index, one):
                shorter = min((one.length, -loader, loader), (other.length, -index, index))[-1]
                if shorter not in self.beside:
                    self.beside.add(shorter)
                    return shorter
        return None

    def is_beside(self, loader: int, one: BegunPass) -> bool:
        """True if the script has read training batches from ``loader`` during ``one``, a loop over another loader."""
        other = self.latest[loader]
        return other.trains and other.last > one.begun

    def count(self, loader: int, before: int = 0) -> None:
        """Counts a finished epoch over the loader. ``before``: the count to start from, if the loader has none yet."""
        self._counts[loader] = self._counts.get(loader, before) + 1

    def reset_counts(self, passes: int) -> None:
        """Sets this worker's own epoch counts to 0 after a barrier. ``passes``: epochs that the run has finished."""
        if passes > self._met:  # the run has finished an epoch since the last call
            self.empty.clear()
        self._met, self._counts = passes, dict.fromkeys(self._counts, 0)

    def forget(self, loader: int) -> None:
        """Stops this worker's own epoch count for the loader, because all workers have finished an epoch together."""
        self._counts.pop(loader, None)
