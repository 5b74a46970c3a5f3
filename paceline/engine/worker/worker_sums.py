"""All-reduces the numbers of ``run.sum`` and ``run.mean``.

Each worker writes its numbers to shared memory (memory/sum_area.py) and waits for the other workers
(protocol/sum_members.py). The last worker adds the numbers up in the order of ranks, so all workers get the same bits.
A restarted worker, whose script repeats earlier calls, gets the results from a file (past_sums.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from paceline.engine.epochs.past_sums import PastSums
from paceline.engine.steps.ending import Leave
from paceline.errors import ConfigError, warning
from paceline.memory import sum_area
from paceline.memory.sum_area import MOST_BYTES, Numbers, SumsMemory
from paceline.protocol import messages
from paceline.protocol.rounds import LEFT, Waiting
from paceline.protocol.sum_members import OtherSum, SumCall, members

if TYPE_CHECKING:
    from paceline.engine.worker.local_seat import LocalSeat


@dataclass(frozen=True)
class Summand:
    """A call of ``run.sum`` or ``run.mean``."""

    place: int  # 62-bit hash of the calling line and the values' shapes, to match the call across workers
    text: str  # the call and its line, for messages
    own: Numbers
    trains: bool  # True if the script trains, False if it evaluates


def add_up(summand: Summand, meet: Callable[[Summand], Numbers]) -> Numbers:
    """Returns the sum over all workers, computed by ``meet``. Splits values too large for one call into halves."""
    if summand.own.size_bytes <= MOST_BYTES:
        return meet(summand)
    first, second = (
        add_up(replace(summand, place=2 * summand.place + half & 2**62 - 1, own=own), meet)
        for half, own in enumerate(summand.own.halves)
    )
    return first.joined(second)


class Sums:
    """Adds up the numbers of ``run.sum`` and ``run.mean`` over all workers."""

    def __init__(self, seat: LocalSeat) -> None:
        context = seat.context
        self._seat, self._board, self._lock, self._rank = seat, context.board, context.lock, context.rank
        places, deaths = self._board.workers, self._board.deaths[self._rank]
        memory = seat.collectives.ask_for_sums(sum_area.size_bytes(places), sum_area.by_place(places))
        self._memory, self._past = SumsMemory(memory, places), PastSums(context.directory)
        self._past.skip(seat.passes.sums_before)
        with self._lock:
            self._memory.set_file_size(self._past.size_bytes)
            self._memory.take_back(self._rank)
        self._is_resumed = context.resume is not None and not deaths
        # True in a restarted or resumed worker, whose script may repeat ``run.sum`` calls that are already complete.
        self._comes_later = self._is_resumed or deaths > 0
        # Hash of a calling line -> (epoch, step count) at its last ``run.sum`` call.
        self._passes: dict[int, tuple[int, int]] = {}
        self._goes_on = False  # True if the current ``run.sum`` line has already been called in this epoch
        self._has_told_of_own = False
        self._is_unwritten = False  # True once the user was warned that results cannot be saved

    def meet(self, summand: Summand) -> Numbers:
        """Returns the sum over all workers. Blocks until all have called it. Raises ConfigError if another worker waits
        in a different call, or its script has ended."""
        seat, memory = self._seat, self._memory
        if seat.ending.departed:
            raise Leave
        seat.passes.tell_left()
        call, own = self._call(summand), summand.own
        self._goes_on = self._comes_again(summand, call.epoch)
        if self._comes_later:
            if (told := self._told(summand)) is not None:
                return told
            call = self._call(summand)  # computed again, since this worker may have joined the run by now
        if seat.has_joined and (not seat.counts() or self._has_only_dummies()):
            own = own.zeros  # a dummy batch adds nothing
        memory.come(self._rank, call, summand.text, own)
        self._close_if_complete(call)
        self._board.ring(self._rank)
        while memory.waits(self._rank):
            self._board.wait(lambda: not memory.waits(self._rank) or self._members(call))
            if memory.waits(self._rank) and self._close_if_complete(call):
                self._board.wake_all()
        self._comes_later = self._comes_later and call.trains
        return memory.answer(self._rank)

    def _has_only_dummies(self) -> bool:
        """True if this worker is new to the run, and all that its script has added up comes from dummy batches."""
        seat = self._seat
        return seat.catching_up.had_ghost and not seat.progress.batches and seat.stored_variables.is_new

    def _call(self, summand: Summand) -> SumCall:
        passes, board = self._seat.passes, self._board
        known = [loader for loader in range(passes.count) if board.trained[loader]]
        epoch = sum(board.passes(loader)[self._rank] for loader in known)
        inside = passes.in_progress
        if inside:  # in a loop over a loader, perhaps an evaluation within an epoch
            trains = summand.trains or any(loader in known for loader in inside)
        else:  # without loaders, a script trains from its first step on
            trains = not passes.count and self._seat.progress.own_steps > 0
        return SumCall(summand.place, epoch, trains)

    def _comes_again(self, summand: Summand, epoch: int) -> bool:
        """True if the script has already called ``run.sum`` at this line in the same epoch."""
        before = self._passes.pop(summand.place, None)
        if not self._seat.passes.in_progress:
            return False
        steps = -1 if summand.trains else self._seat.progress.own_steps
        self._passes[summand.place] = pass_ = (epoch, steps)
        return pass_ == before

    def _members(self, call: SumCall) -> tuple[int, ...] | OtherSum | Waiting:
        memory, board = self._memory, self._board

        def since(worker: int) -> int:
            known = memory.since(worker, board.deaths[worker])
            return call.epoch + 1 if known is None else known

        return members(call, [memory.call(worker) for worker in range(board.width)], since, board)

    def _close_if_complete(self, call: SumCall) -> bool:
        """Adds up the numbers once all workers have made this call. Raises ConfigError if one makes another call."""
        found = self._members(call)
        if isinstance(found, tuple):
            with self._lock:
                if self._memory.waits(self._rank):
                    if call.trains:
                        self._see_newcomers(call.epoch)
                    found = self._members(call)
                    if isinstance(found, tuple):
                        self._close(call, found)
        if isinstance(found, OtherSum) and self._memory.waits(self._rank):
            raise self._error(found.worker)
        return isinstance(found, tuple)

    def _see_newcomers(self, epoch: int) -> None:
        """Makes newly joined workers take part in the training loop's ``run.sum`` calls from the next epoch on.

        Call it under the run's lock.
        """
        for worker, deaths in enumerate(self._board.deaths):
            if self._memory.since(worker, deaths) is None:
                self._memory.set_since(worker, deaths, epoch + 1)

    def _close(self, call: SumCall, found: tuple[int, ...]) -> None:
        """Adds up the numbers of all workers in ``found``, and publishes the result. Needs the run's lock."""
        memory = self._memory
        total = memory.numbers(found[0])
        for worker in found[1:]:
            total += memory.numbers(worker)
        end, step = memory.file_end, self._seat.step_number
        # After the end of training, save the sum with the next step's number, so that a resumed run computes it again.
        if any(self._board.ended):
            step += 1
        try:
            end = self._past.write_sum(end, call.place, step, total, goes_on=self._goes_on)
        except OSError as error:
            self._tell_unwritten(error)
        for worker in found if not call.trains else ():
            memory.set_since(worker, self._board.deaths[worker], 0)
        memory.publish(found, total, end)

    def _tell_unwritten(self, error: OSError) -> None:
        if not self._is_unwritten:
            context = self._seat.context
            text = warning(
                f"the results of run.sum cannot be saved: {error.strerror}",
                why="a restarted worker reads these results, to take the same decisions as the other workers",
                fix=f"make room in {context.directory}",
            )
            context.channel.send(messages.Alarm(text))
        self._is_unwritten = True

    def _error(self, other: int) -> ConfigError:
        memory, rank = self._memory, self._rank
        its = f"worker {other} is in {memory.text(other)}" if memory.waits(other) else f"worker {other} has finished"
        return ConfigError(
            f"worker {rank} waits for all workers in {memory.text(rank)}, but {its}",
            why="every worker must make the same calls of run.sum, run.mean, run.gather and run.broadcast, and add "
            "values of the same shape. In a loop over batches that goes wrong, as some workers have one batch more "
            "than others",
            fix="add up inside the loop, and call run.sum once after it, on every worker",
        )

    # --- in a restarted worker ---

    def _told(self, summand: Summand) -> Numbers | None:
        """Returns the result of a ``run.sum`` that a restarted worker replays; None if it must really all-reduce.

        The result is the one that the other workers have saved, or else just this worker's own values.
        """
        seat, memory, board, rank = self._seat, self._memory, self._board, self._rank
        while not seat.has_joined:
            is_ghost, end = seat.catching_up.is_muted, memory.file_end
            if (past := self._past.next(end, summand.place, of_pass=is_ghost)) is not None:
                return past
            # While the script replays finished epochs, return only this worker's values. Exception: a worker added
            # mid-run waits below until the others have saved the last epoch's sums. If it joined the run earlier, they
            # would wait for it.
            if is_ghost or (seat.catching_up.is_behind if seat.catching_up.is_added else seat.is_behind):
                return summand.own
            if self._is_resumed:
                return None  # wait for the others: in a resumed run, all workers repeat this call
            if board.gone[rank] == LEFT and self._await_more(end):
                continue
            if board.gone[rank] == LEFT or not seat.counts():
                return summand.own
        call = self._call(summand)
        if not call.trains:
            return self._past.next(memory.file_end, summand.place, of_pass=False)
        with self._lock:
            self._see_newcomers(call.epoch)
        since = memory.since(rank, board.deaths[rank])
        if since is not None and since <= call.epoch:
            return None
        if not self._has_told_of_own and seat.num_workers > 1:
            self._has_told_of_own = True
            seat.tell(
                f"note: until the next epoch, {summand.text} gives the restarted worker {rank} only its own values",
                "note",
            )
        return summand.own

    def _await_more(self, end: int) -> bool:
        """Waits until other workers append a sum to the results file, past byte ``end``. False if all have left."""
        memory, board = self._memory, self._board

        def ask() -> bool | Waiting:
            others = [worker for worker in range(board.width) if board.gone[worker] != LEFT]
            if memory.file_end > end or not others:
                return memory.file_end > end
            return Waiting(others[0], "the other workers have not called this sum")

        return board.wait(ask)
