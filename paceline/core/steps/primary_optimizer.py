"""Decides which optimizer's steps count as the run's steps when a script has several optimizers.

Stop rules, metrics and ``run.step`` follow one optimizer at a time, the *leading* one. An optimizer takes the lead if
it is the first to step after an epoch or a collective, or if it steps twice while the leading one has not stepped. So a
GAN's two steps per batch count as one, and a student that is trained after its teacher continues the teacher's count.
"""

from __future__ import annotations

from collections.abc import Sequence

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.journal import JournaledArray
from paceline.core.memory.lock import Lock
from paceline.system.segment import Memory

SIZE_BYTES = 24
# Indices into three shared integers: which optimizer's steps are counted, the run's step count when that optimizer was
# chosen, and the optimizer's own step count at that time.
_INDEX, _IN_RUN, _THEN = range(3)


class PrimaryOptimizer:
    """Tracks which optimizer's steps count as the run's steps. Until ``share`` is called, the first optimizer's do."""

    def __init__(self, dist_optimizers: Sequence[DistOptimizer], lock: Lock) -> None:
        self._dist_optimizers, self._lock = dist_optimizers, lock
        self._shared: JournaledArray | None = None
        # Local copy of (index of the optimizer whose steps are counted, the run's step count when it was chosen, its
        # own step count at that time).
        self._known = (0, 0, 0)
        self._is_first = True  # True if the next step is the first after an epoch or a collective call
        self._stepped: set[int] = set()  # optimizers that have stepped since the leading optimizer's last step

    def share(self, memory: Memory, segment: int, begin: tuple[int, int, int] | None) -> None:
        """Keeps the choice of the leading optimizer in the shared ``memory`` from now on.

        In a resumed run, ``begin`` is the checkpoint's (optimizer index, run's step count, optimizer's step count).
        """
        journal = self._lock.journal
        assert journal is not None
        journal.map(segment, memoryview(memory).cast("Q"))
        self._shared = journal.watch(segment, 0, 3)
        if begin is not None:
            with self._lock:
                if not any(self._shared):
                    self._write(begin)

    def _write(self, words: tuple[int, int, int]) -> None:
        assert self._shared is not None
        for place, word in enumerate(words):
            self._shared[place] = word

    def step_counts(self, pushes_a_step: int) -> tuple[int, int, int]:
        """Returns, for a checkpoint: (leading optimizer's index, run's step count, that optimizer's step count)."""
        number = self.exchange.step
        return self._known[_INDEX], self.to_global_step(number) // pushes_a_step, number // pushes_a_step

    @property
    def exchange(self) -> DistOptimizer:
        """The optimizer whose steps are counted; the last wrapped one if a resumed script has not wrapped it yet."""
        return self._dist_optimizers[min(self._known[_INDEX], len(self._dist_optimizers) - 1)]

    def to_global_step(self, number: int) -> int:
        """Converts a step number of the leading optimizer to a step number of the run."""
        return self._known[_IN_RUN] + number - self._known[_THEN]

    def reset_lead(self) -> None:
        """Makes the run count the steps of whichever optimizer steps next. All workers call it at the same line."""
        self._is_first = True
        self._stepped.clear()

    def read_lead(self) -> None:
        """Reads from shared memory which optimizer's steps the run counts: another worker may have changed this."""
        if self._shared is not None:
            self._known = self._shared[_INDEX], self._shared[_IN_RUN], self._shared[_THEN]

    def counts_step(self, index: int) -> bool:
        """Called before each step of optimizer ``index``. Returns True if the step counts as a step of the run."""
        self.read_lead()
        if index != self._known[_INDEX] and (self._is_first or index in self._stepped):
            self._take(index)
        self._is_first = False
        if index != self._known[_INDEX]:
            self._stepped.add(index)
            return False
        self._stepped.clear()
        return True

    def is_to_follow(self, index: int) -> bool:
        """True if optimizer ``index`` has yet to step after the *leading* optimizer's latest step in this epoch.

        The leading optimizer is the one whose steps the run counts. For that optimizer, the result is always False.
        """
        return index != self._known[_INDEX] and not self._is_first and index not in self._stepped

    def leads(self, index: int) -> bool:
        return index == self._known[_INDEX]

    def _take(self, index: int) -> None:
        with self._lock:
            self.read_lead()
            if index != self._known[_INDEX]:
                self._known = index, self.to_global_step(self.exchange.step), self._dist_optimizers[index].step
                self._write(self._known)
