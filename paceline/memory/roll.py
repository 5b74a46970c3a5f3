"""Keeps track of the workers that a synchronous step must wait for. Only this module updates ``Board.out``, which marks
the other workers.

A process changes the status board under the run's lock: it begins to wait at an epoch's end, finishes an epoch, returns
batches, or marks a worker as dead. When it releases the lock, it recomputes ``Board.out`` for all workers
(``protocol/who_is_out.py``), and wakes the waiting ones. If it is killed before that, the next holder of the lock does
so (docs/design/rounds-and-log.md).
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakMethod, proxy

from paceline.protocol.rounds import NOT_PARKED, is_parked
from paceline.protocol.who_is_out import who_is_out

if TYPE_CHECKING:
    from paceline.memory.board import Board


class Roll:
    """Records where workers wait and whether they are in the run. Call every method while holding the run's lock."""

    def __init__(self, board: Board) -> None:
        # Weak references: a cycle would keep the run's shared memory after ``paceline.launch`` has returned.
        self._board: Board = proxy(board)
        update = WeakMethod(self._update)
        gone = board.layout["gone"]
        self._gone = board.journal.watch(0, gone.start, gone.stop)
        # Update ``Board.out`` only after the journal has committed, since workers read it without the lock.
        board.journal.publish.append(lambda: alive() if (alive := update()) else None)

    def park(self, worker: int, place: int) -> None:
        """Records that the worker waits for other workers; ``place`` says where, as a value of ``Board.parked``.

        The worker may continue once its ``Board.out`` is 0. It must read that and call ``unpark`` without releasing the
        lock in between.
        """
        self._board.roll_is_due[0] = 1
        self._board.parked[worker] = place

    def unpark(self, worker: int) -> None:
        self._board.parked[worker] = NOT_PARKED

    def mark(self, worker: int, presence: int) -> None:
        """Records that the worker runs (PRESENT), has died and will be replaced (AWAY), or has ended (LEFT)."""
        self._board.roll_is_due[0] = 1
        self._gone[worker] = presence

    def hold_steps_for(self, worker: int) -> None:
        """Makes steps wait for a dead worker until the lock is released."""
        self._board.roll_is_due[0] = 1
        self._board.out[worker] = 0

    def _update(self) -> None:
        board = self._board
        if not board.roll_is_due[0]:
            return
        # Check for waiting workers before recomputing ``out``. The launcher may clear a dead worker's ``parked`` at any
        # time without the lock, and the next holder of the lock must then recompute ``out`` again.
        is_any_parked = any(is_parked(board.parked[worker]) for worker in range(board.width))
        now = who_is_out(board)
        changed = [worker for worker, is_out in enumerate(now) if is_out != bool(board.out[worker])]
        # First include workers in the step, then exclude others. In the opposite order the step could complete in
        # between, without the newly included workers.
        for worker in changed:
            if not now[worker]:
                board.out[worker] = 0
        if exits := [worker for worker in changed if now[worker]]:
            board.exits[0] += 1
            for worker in exits:
                board.out[worker] = 1
        for member in (*changed, board.common) if changed else ():
            board.ring(member)
        if not is_any_parked:
            board.roll_is_due[0] = 0
