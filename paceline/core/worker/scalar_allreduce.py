"""All-reduces the numbers of ``run.sum`` and ``run.mean``.

Each worker writes its numbers to shared memory (core/memory/reduce_buffer.py) and waits for the other workers
(protocol/reduce_participants.py). The last worker adds the numbers up in the order of ranks, so all workers get the
same bits. A restarted worker, whose script repeats earlier calls, gets the results from a file (reduce_history.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from paceline.core.epochs.reduce_history import PastSums
from paceline.core.memory import reduce_buffer
from paceline.core.memory.reduce_buffer import MAX_BYTES, Numbers, SumsMemory
from paceline.core.steps.termination import Leave
from paceline.core.worker.runtime_steps import RuntimeSteps
from paceline.errors import ConfigError, warning
from paceline.protocol import messages
from paceline.protocol.reduce_participants import OtherSum, SumCall, members
from paceline.protocol.sync_steps import LEFT, Waiting


@dataclass(frozen=True)
class ReduceRequest:
    """A call of ``run.sum`` or ``run.mean``."""

    place: int  # 62-bit hash of the calling line and the values' shapes, to match the call across workers
    text: str  # the call and its line, for messages
    own: Numbers
    trains: bool  # True if the script trains, False if it evaluates


def add_up(reduce_request: ReduceRequest, meet: Callable[[ReduceRequest], Numbers]) -> Numbers:
    """Returns the sum over all workers, computed by ``meet``. Splits values too large for one call into halves."""
    if reduce_request.own.size_bytes <= MAX_BYTES:
        return meet(reduce_request)
    first, second = (
        add_up(replace(reduce_request, place=2 * reduce_request.place + half & 2**62 - 1, own=own), meet)
        for half, own in enumerate(reduce_request.own.halves)
    )
    return first.joined(second)


class Sums:
    """Adds up the numbers of ``run.sum`` and ``run.mean`` over all workers."""

    def __init__(self, runtime: RuntimeSteps) -> None:
        context = runtime.context
        self._runtime, self._run_state, self._lock, self._rank = runtime, context.run_state, context.lock, context.rank
        places, deaths = self._run_state.workers, self._run_state.deaths[self._rank]
        memory = runtime.collectives.ask_for_sums(reduce_buffer.size_bytes(places), reduce_buffer.by_place(places))
        self._memory, self._past = SumsMemory(memory, places), PastSums(context.directory)
        self._past.skip(runtime.passes.sums_before)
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

    def meet(self, reduce_request: ReduceRequest) -> Numbers:
        """Returns the sum over all workers. Blocks until all have called it. Raises ConfigError if another worker waits
        in a different call, or its script has ended."""
        runtime, memory = self._runtime, self._memory
        if runtime.ending.departed:
            raise Leave
        runtime.passes.finish_broken_loops()
        call, own = self._call(reduce_request), reduce_request.own
        self._goes_on = self._comes_again(reduce_request, call.epoch)
        if self._comes_later:
            if (told := self._told(reduce_request)) is not None:
                return told
            call = self._call(reduce_request)  # computed again, since this worker may have joined the run by now
        if runtime.has_joined and (not runtime.is_participating() or self._has_only_dummies()):
            own = own.zeros  # a dummy batch adds nothing
        memory.come(self._rank, call, reduce_request.text, own)
        self._close_if_complete(call)
        self._run_state.notify(self._rank)
        while memory.waits(self._rank):
            self._run_state.wait(lambda: not memory.waits(self._rank) or self._members(call))
            if memory.waits(self._rank) and self._close_if_complete(call):
                self._run_state.wake_all()
        self._comes_later = self._comes_later and call.trains
        return memory.answer(self._rank)

    def _has_only_dummies(self) -> bool:
        """True if this worker is new to the run, and all that its script has added up comes from dummy batches."""
        runtime = self._runtime
        return runtime.catching_up.had_dummy_batch and not runtime.progress.batches and runtime.stored_variables.is_new

    def _call(self, reduce_request: ReduceRequest) -> SumCall:
        passes, run_state = self._runtime.passes, self._run_state
        known = [loader for loader in range(passes.count) if run_state.trained[loader]]
        epoch = sum(run_state.passes(loader)[self._rank] for loader in known)
        inside = passes.in_progress
        if inside:  # in a loop over a loader, perhaps an evaluation within an epoch
            trains = reduce_request.trains or any(loader in known for loader in inside)
        else:  # without loaders, a script trains from its first step on
            trains = not passes.count and self._runtime.progress.own_steps > 0
        return SumCall(reduce_request.place, epoch, trains)

    def _comes_again(self, reduce_request: ReduceRequest, epoch: int) -> bool:
        """True if the script has already called ``run.sum`` at this line in the same epoch."""
        before = self._passes.pop(reduce_request.place, None)
        if not self._runtime.passes.in_progress:
            return False
        steps = -1 if reduce_request.trains else self._runtime.progress.own_steps
        self._passes[reduce_request.place] = pass_ = (epoch, steps)
        return pass_ == before

    def _members(self, call: SumCall) -> tuple[int, ...] | OtherSum | Waiting:
        memory, run_state = self._memory, self._run_state

        def since(worker: int) -> int:
            known = memory.since(worker, run_state.deaths[worker])
            return call.epoch + 1 if known is None else known

        return members(call, [memory.call(worker) for worker in range(run_state.width)], since, run_state)

    def _close_if_complete(self, call: SumCall) -> bool:
        """Adds up the numbers once all workers have made this call. Raises ConfigError if one makes another call."""
        found = self._members(call)
        if isinstance(found, tuple):
            with self._lock:
                if self._memory.waits(self._rank):
                    if call.trains:
                        self._see_joiners(call.epoch)
                    found = self._members(call)
                    if isinstance(found, tuple):
                        self._close(call, found)
        if isinstance(found, OtherSum) and self._memory.waits(self._rank):
            raise self._error(found.worker)
        return isinstance(found, tuple)

    def _see_joiners(self, epoch: int) -> None:
        """Makes newly joined workers take part in the training loop's ``run.sum`` calls from the next epoch on.

        Call it under the run's lock.
        """
        for worker, deaths in enumerate(self._run_state.deaths):
            if self._memory.since(worker, deaths) is None:
                self._memory.set_since(worker, deaths, epoch + 1)

    def _close(self, call: SumCall, found: tuple[int, ...]) -> None:
        """Adds up the numbers of all workers in ``found``, and publishes the result. Needs the run's lock."""
        memory = self._memory
        total = memory.numbers(found[0])
        for worker in found[1:]:
            total += memory.numbers(worker)
        end, step = memory.file_end, self._runtime.step_number
        # After the end of training, save the sum with the next step's number, so that a resumed run computes it again.
        if any(self._run_state.ended):
            step += 1
        try:
            end = self._past.write_sum(end, call.place, step, total, goes_on=self._goes_on)
        except OSError as error:
            self._tell_unwritten(error)
        for worker in found if not call.trains else ():
            memory.set_since(worker, self._run_state.deaths[worker], 0)
        memory.publish(found, total, end)

    def _tell_unwritten(self, error: OSError) -> None:
        if not self._is_unwritten:
            context = self._runtime.context
            text = warning(
                f"the results of run.sum cannot be saved: {error.strerror}",
                why="a restarted worker reads these results, to take the same decisions as the other workers",
                fix=f"make room in {context.directory}",
            )
            context.channel.send(messages.UserNotice(text))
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

    def _told(self, reduce_request: ReduceRequest) -> Numbers | None:
        """Returns the result of a ``run.sum`` that a restarted worker replays; None if it must really all-reduce.

        The result is the one that the other workers have saved, or else just this worker's own values.
        """
        runtime, memory, run_state, rank = self._runtime, self._memory, self._run_state, self._rank
        while not runtime.has_joined:
            is_dummy_batch, end = runtime.catching_up.is_muted, memory.file_end
            if (past := self._past.next(end, reduce_request.place, of_pass=is_dummy_batch)) is not None:
                return past
            # While the script replays finished epochs, return only this worker's values. Exception: a worker added
            # mid-run waits below until the others have saved the last epoch's sums. If it joined the run earlier, they
            # would wait for it.
            if is_dummy_batch or (
                runtime.catching_up.is_behind if runtime.catching_up.is_added else runtime.is_replaying
            ):
                return reduce_request.own
            if self._is_resumed:
                return None  # wait for the others: in a resumed run, all workers repeat this call
            if run_state.gone[rank] == LEFT and self._await_more(end):
                continue
            if run_state.gone[rank] == LEFT or not runtime.is_participating():
                return reduce_request.own
        call = self._call(reduce_request)
        if not call.trains:
            return self._past.next(memory.file_end, reduce_request.place, of_pass=False)
        with self._lock:
            self._see_joiners(call.epoch)
        since = memory.since(rank, run_state.deaths[rank])
        if since is not None and since <= call.epoch:
            return None
        if not self._has_told_of_own and runtime.num_workers > 1:
            self._has_told_of_own = True
            runtime.show_notice(
                f"note: until the next epoch, {reduce_request.text} gives the restarted worker {rank} only its own "
                f"values",
                "note",
            )
        return reduce_request.own

    def _await_more(self, end: int) -> bool:
        """Waits until other workers append a sum to the results file, past byte ``end``. False if all have left."""
        memory, run_state = self._memory, self._run_state

        def ask() -> bool | Waiting:
            others = [worker for worker in range(run_state.width) if run_state.gone[worker] != LEFT]
            if memory.file_end > end or not others:
                return memory.file_end > end
            return Waiting(others[0], "the other workers have not called this sum")

        return run_state.wait(ask)
