"""Defines the data sent with a gradient (``PushMetadata``), the result (``StepResult``), and the base class
``Synchronizer``."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.core.memory.lock import Lock
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.protocol.sync_steps import Waiting

GO_ON, SAVE, STOP = range(3)


@dataclass(frozen=True, slots=True)
class PushMetadata:
    """Metadata that a worker sends with its gradient.

    ``weight``: the number of samples; negative if the gradient must not be applied. ``loss``: (sum of loss x samples,
    samples) that were not sent before. ``then``: what to do after the step: GO_ON, SAVE (a checkpoint) or STOP (after a
    checkpoint). ``steps``: number of local steps. ``place``: position in the data. ``factor``: the clipping factor.
    """

    weight: float
    loss: tuple[float, float]
    then: int
    steps: int = 1
    place: tuple[int, int] = (0, 0)
    factor: float | None = None


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of sending one gradient.

    ``number``: optimizer steps so far. ``staleness``: optimizer steps since this worker last copied the parameters.
    ``counted``: False if the gradient was not applied, because it was too stale or training had ended (``over``).
    """

    number: int
    contributors: tuple[int, ...]
    waiting_s: float
    staleness: int = 0
    counted: bool = True
    over: bool = False


class Synchronizer:
    """Base class for the two ways to send gradients: synchronous steps (``StepSynchronizer``) or an update log
    (``AsyncSynchronizer``).

    Methods that only one subclass needs do nothing here.
    """

    taken = 0  # number of the last log entry that this worker's copy of the parameters includes; 0 without a log

    def __init__(self, memory: OptimizerMemory, run_state: RunState, lock: Lock, rank: int) -> None:
        self._memory, self._run_state, self._lock, self._rank = memory, run_state, lock, rank
        self._slot = memory.slots[rank]

    def refresh(self) -> None:
        """Copies the newest parameters for this worker. Synchronous steps need no copy: all read the same memory."""

    def finish_abandoned(self) -> None:
        """Completes the last synchronous step if all its workers have died. Call it under the run's lock."""

    def is_in_round(self, worker: int) -> bool:
        """True if this dead worker had begun a synchronous step that is not complete yet."""
        return False

    def is_between_rounds(self) -> bool | Waiting:
        """True if the last synchronous step is complete. False if all its workers have died: another worker must
        complete it."""
        return True

    def no_dead_in_round(self) -> bool | Waiting:
        """Returns Waiting while living workers finish a synchronous step that a dead worker had begun, else True."""
        return True

    def align_clocks(self) -> None:
        """Raises all workers' step counts to the highest, so that none is ahead. Call it under the run's lock."""

    def catch_up(self) -> None:
        """Raises this worker's count of steps to the lowest count of the other workers. Call it after a wait in which
        other workers have trained."""
