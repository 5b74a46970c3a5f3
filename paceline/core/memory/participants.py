"""Keeps track of the workers that a synchronous step must wait for. Only this module updates ``RunState.out``, which
marks the other workers.

A process changes the status board under the run's lock: it begins to wait at an epoch's end, finishes an epoch, returns
batches, or marks a worker as dead. When it releases the lock, it recomputes ``RunState.out`` for all workers
(``protocol/exclusion.py``), and wakes the waiting ones. If it is killed before that, the next holder of the lock does
so (docs/design/rounds-and-log.md).
"""

from __future__ import annotations

from typing import Protocol
from weakref import WeakMethod, proxy

from paceline.core.memory.journal import Journal
from paceline.protocol.exclusion import excluded_workers
from paceline.protocol.sync_steps import NOT_PARKED, RunStateView, is_parked


class TrackedRunState(RunStateView, Protocol):
    """The part of ``RunState`` that ``ParticipantTracker`` uses. It writes to the four arrays."""

    parked: memoryview[int]
    out: memoryview[int]
    exits: memoryview[int]
    roll_is_due: memoryview[int]
    layout: dict[str, slice]
    journal: Journal

    def notify(self, member: int) -> None: ...


class ParticipantTracker:
    """Records where workers wait and whether they are in the run. Call every method while holding the run's lock."""

    def __init__(self, run_state: TrackedRunState) -> None:
        # Weak references: a cycle would keep the run's shared memory after ``paceline.launch`` has returned.
        self._run_state: TrackedRunState = proxy(run_state)
        update = WeakMethod(self._update)
        gone = run_state.layout["gone"]
        self._gone = run_state.journal.watch(0, gone.start, gone.stop)
        # Update ``RunState.out`` only after the journal has committed, since workers read it without the lock.
        run_state.journal.publish.append(lambda: alive() if (alive := update()) else None)

    def enter_barrier(self, worker: int, place: int) -> None:
        """Records that the worker waits for other workers; ``place`` says where, as a value of ``RunState.parked``.

        The worker may continue once its ``RunState.out`` is 0. It must read that and call ``unpark`` without releasing
        the lock in between.
        """
        self._run_state.roll_is_due[0] = 1
        self._run_state.parked[worker] = place

    def unpark(self, worker: int) -> None:
        self._run_state.parked[worker] = NOT_PARKED

    def set_worker_state(self, worker: int, presence: int) -> None:
        """Records that the worker runs (PRESENT), has died and will be replaced (AWAY), or has ended (LEFT)."""
        self._run_state.roll_is_due[0] = 1
        self._gone[worker] = presence

    def hold_steps_for(self, worker: int) -> None:
        """Makes steps wait for a dead worker until the lock is released."""
        self._run_state.roll_is_due[0] = 1
        self._run_state.out[worker] = 0

    def _update(self) -> None:
        run_state = self._run_state
        if not run_state.roll_is_due[0]:
            return
        # Check for waiting workers before recomputing ``out``. The launcher may clear a dead worker's ``parked`` at any
        # time without the lock, and the next holder of the lock must then recompute ``out`` again.
        is_any_parked = any(is_parked(run_state.parked[worker]) for worker in range(run_state.width))
        now = excluded_workers(run_state)
        changed = [worker for worker, is_out in enumerate(now) if is_out != bool(run_state.out[worker])]
        # First include workers in the step, then exclude others. In the opposite order the step could complete in
        # between, without the newly included workers.
        for worker in changed:
            if not now[worker]:
                run_state.out[worker] = 0
        if exits := [worker for worker in changed if now[worker]]:
            run_state.exits[0] += 1
            for worker in exits:
                run_state.out[worker] = 1
        for member in (*changed, run_state.common) if changed else ():
            run_state.notify(member)
        if not is_any_parked:
            run_state.roll_is_due[0] = 0
