"""Updates parameters through a log, for ``--pace quorum``, ``bounded`` and ``async`` (``protocol/update_log.py``).

A worker writes its gradient into its slot in shared memory, and appends a log entry under the run's lock. At
``quorum``, one entry has the gradients of K workers. Then the worker or the parameter servers apply the entry to each
part of the parameters. At ``bounded``, a worker that is too many steps ahead waits for the others.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from paceline.core.exchange.shard_updater import LogApplier
from paceline.core.exchange.synchronizer import GO_ON, PushMetadata, StepResult, Synchronizer
from paceline.core.memory.lock import Lock
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.paces import Pace
from paceline.protocol.server_group import server_group_size
from paceline.protocol.sync_steps import NEVER, Waiting, is_out, quorum_met, within_bound
from paceline.protocol.update_log import COPY, LOAD, SAVE, STEP, Entry

Close = Callable[[Entry], None]  # called under the run's lock for each new log entry with gradients


class AsyncSynchronizer(Synchronizer):
    """Appends a worker's gradients to the shared log that orders one optimizer's asynchronous updates.

    The attribute ``applier`` applies log entries to the parameters; it is None if parameter servers do that.
    """

    def __init__(
        self,
        spec: OptimizerSpec,
        memory: OptimizerMemory,
        pace: Pace,
        run_state: RunState,
        lock: Lock,
        rank: int,
        close: Close,
    ) -> None:
        super().__init__(memory, run_state, lock, rank)
        self._spec, self._log, self._close = spec, memory.log, close
        self._quorum = pace.quorum
        # Steps that a worker may be ahead of the slowest at --pace bounded; it may be doubled during the run.
        self._bound = pace.bound
        self._version = 0  # number of optimizer steps that this worker's copy of the parameters includes
        self._unfinished: Entry | None = None
        self._last_fate = 0  # number of the last log entry that was appended for this worker
        self.applier: LogApplier | None = None
        assert lock.journal is not None
        lock.journal.publish.append(self._publish)

    def _publish(self) -> None:
        """Lets other processes read the new log entries. Called just before the run's lock is released."""
        if self._log.publish():
            self._run_state.notify(self._run_state.common)

    @property
    def number(self) -> int:
        """The number of optimizer steps in the log, applied or not."""
        return self._log.version

    @property
    def version(self) -> int:
        """The number of optimizer steps that this worker's copy of the parameters includes."""
        return self._version

    @property
    def next_push(self) -> int:
        return self._memory.pushed[self._rank] + 1

    def meet(self, push: PushMetadata) -> StepResult:
        """Sends the gradient that this worker has written to shared memory, and waits for the new parameters.

        At ``--pace quorum``, waits until K workers, or all with data, have sent a gradient. At ``bounded``, waits while
        this worker is too many steps ahead. Raises Aborted if the run is stopped.
        """
        memory, rank, log = self._memory, self._rank, self._log
        self._slot.write_header(memory.pushed[rank] + 1, push.weight, push.loss, push.then, push.steps, push.place)
        memory.pushed[rank] += 1
        begun = time.monotonic()
        with self._lock:
            if max(self._run_state.ended):
                return StepResult(log.version, (), 0.0, counted=False, over=True)
            staleness = log.version - self._version
            late = self._quorum > 0 and staleness > 0
            entry = None
            if self._quorum and not late:
                log.offer(rank)
                entry = self._close_round()
            elif not late:
                entry = self._append(STEP, (rank,), staleness)
            memory.clocks[rank] += 1
            # True if this worker is too many steps ahead: it must wait, and then copy newer parameters.
            ahead = self._ahead() is not None
        if late:
            self.refresh()
            return StepResult(log.version, (), 0.0, staleness, counted=False)
        waited = 0.0
        if entry is None:
            entry = self._run_state.wait(self._await_quorum)
            waited = time.monotonic() - begun
            if entry is None:
                return StepResult(log.version, (), waited, counted=False, over=True)
        self._apply(entry)
        if ahead:
            waited += self.await_slower()
        elif self._bound is not None:
            self._run_state.notify(rank)  # wakes workers that wait for this worker to catch up
        return StepResult(entry.version, entry.members, waited, staleness)

    def push(self) -> None:
        """Appends this worker's gradient to the update log, and does not wait for parameter servers.

        Call ``await_applied`` before writing the next gradient to shared memory.
        """
        self._slot.write_header(self._memory.pushed[self._rank] + 1, 1.0, (0.0, 0.0), GO_ON)
        self._memory.pushed[self._rank] += 1
        with self._lock:
            self._unfinished = self._append(STEP, (self._rank,))
        if self.applier is not None:
            self.await_applied()

    def await_applied(self) -> None:
        """Waits until the gradient of the last ``push`` is applied."""
        if self._unfinished is not None:
            self._apply(self._unfinished)
            self._unfinished = None

    def refresh(self) -> None:
        with self._lock:
            entry = self._append(COPY, (self._rank,))
        self._apply(entry)

    def share_checkpoint(self, loads: int, write: Callable[[], None]) -> None:
        """Shares a checkpoint that the script has loaded: calls ``write`` if no other worker has shared it. ``loads``:
        the number of loads so far, with this one. Then copies the newest parameters for this worker."""
        loaded = self._memory.loads
        with self._lock:
            fresh = loads > loaded[0]
            entry = self._append(LOAD if fresh else COPY, (self._rank,))
        if not fresh:
            self._apply(entry)
            return

        def write_unless_done() -> None:
            # Another worker may have shared the same checkpoint while this worker waited.
            if loads > loaded[0]:
                write()
                with self._lock:
                    loaded[0] = loads

        self.in_turn(entry, write_unless_done)
        self.refresh()

    def append_save(self) -> Entry:
        """Appends a request for a checkpoint of all earlier log entries. Call it under the run's lock."""
        return self._append(SAVE, (self._rank,))

    def in_turn(self, entry: Entry, call: Callable[[], None]) -> None:
        """Waits until earlier log entries are applied, calls ``call``, and records ``entry`` as applied."""
        for part in range(self._spec.parts):
            self._await_turn(part, entry.number)
        call()
        for part in range(self._spec.parts):
            self._memory.applied[part] = entry.number
        self._run_state.notify(self._rank)

    def go_on_from(self, number: int) -> None:
        """Resumes the step count at ``number``. Call it under the run's lock, before any gradient is sent."""
        self._log.go_on_from(number)

    def bury(self, worker: int, deaths: int) -> None:
        """Called under the run's lock when a worker has died for the ``deaths``-th time. Lets other workers apply the
        dead worker's unfinished log entry."""
        if self._memory.attached[worker] < deaths:
            self._memory.since[worker] = NEVER
            self._log.withdraw(worker)

    def attach_again(self, deaths: int) -> None:
        """Registers this process as the worker's replacement after ``deaths`` deaths. Call it under the run's lock."""
        self._memory.since[self._rank] = self._log.appended + 1
        self._memory.attached[self._rank] = deaths

    def join(self) -> None:
        self.refresh()

    def align_clocks(self) -> None:
        clocks = self._memory.clocks
        furthest = max(clocks)
        for worker in range(len(clocks)):
            clocks[worker] = furthest

    def catch_up(self) -> None:
        clocks, run_state = self._memory.clocks, self._run_state
        with self._lock:
            others = [clocks[w] for w in range(len(clocks)) if w != self._rank and not is_out(w, run_state)]
            clocks[self._rank] = max(clocks[self._rank], min(others, default=0))
        run_state.notify(self._rank)

    def _append(self, kind: int, members: tuple[int, ...], staleness: int = 0) -> Entry:
        entry = self._log.append(
            kind, self._rank, members, staleness, self._run_state.server_group if self._spec.servers else 0
        )
        if self._rank in members:
            self._last_fate = entry.number
        if kind == STEP:
            self._close(entry)
        return entry

    def _await_quorum(self) -> Entry | Waiting | None:
        """Returns the log entry that includes this worker's gradient. Appends that entry if enough workers have sent
        gradients. Returns None if training has ended."""
        run_state, log = self._run_state, self._log
        # An entry's ``number`` is written last, so a new number means that its other fields are complete.
        if self._last_fate < log.fate(self._rank).number <= log.seen:
            fate = log.fate(self._rank)
            self._last_fate = fate.number
            return Entry(fate.number, STEP, fate.by, fate.version, 0, tuple(range(fate.members)))
        if max(run_state.ended) or run_state.interrupt:
            return None
        answer = quorum_met(self._quorum, log.offered, run_state)
        if isinstance(answer, Waiting):
            return Waiting(run_state.common, answer.reason)
        with self._lock:
            if self._rank in log.offered and not max(run_state.ended):
                return self._close_round() or Waiting(run_state.common, "a worker has just come back")
        return Waiting(run_state.common, "the round has just been closed")

    def _close_round(self) -> Entry | None:
        """Appends a log entry if enough gradients are waiting, else returns None. Call it under the run's lock."""
        log = self._log
        answer = quorum_met(self._quorum, log.offered, self._run_state)
        if isinstance(answer, Waiting):
            return None
        log.clear_offers()
        return self._append(STEP, answer.contributors)

    def _apply(self, entry: Entry) -> None:
        """Blocks until all parameters include the log entry. Without servers, each worker applies its own entries."""
        for part in range(self._spec.parts):
            if self.applier is not None and entry.by == self._rank:
                self._await_turn(part, entry.number)
                self.applier.apply(part, entry)
                self._run_state.notify(self._rank)
            else:
                self._run_state.wait(lambda part=part: self._is_applied(part, entry))  # type: ignore[misc]
        self._version, self.taken = entry.version, entry.number

    def _await_turn(self, part: int, number: int) -> None:
        applied = self._memory.applied
        if applied[part] < number - 1:
            self._run_state.wait(lambda: applied[part] >= number - 1 or self._waiting_for(part))

    def _is_applied(self, part: int, entry: Entry) -> bool | Waiting:
        return self._memory.applied[part] >= entry.number or self._waiting_for(part)

    def _waiting_for(self, part: int) -> Waiting:
        entry = self._log.entry(self._memory.applied[part] + 1)
        if self._is_orphan(entry):
            self._adopt(part)
            return Waiting(self._rank, f"entry {entry.number} of worker {entry.by}, which died, is being applied")
        on = applied_by(self._spec, entry, part)
        return Waiting(on, f"member {on} has not applied entry {entry.number}")

    def _is_orphan(self, entry: Entry) -> bool:
        """True if the worker that should apply this log entry has died."""
        by_worker = not entry.server_group or entry.kind in (LOAD, SAVE)
        return by_worker and self._memory.since[entry.by] > entry.number

    def _adopt(self, part: int) -> None:
        """Applies a dead worker's pending log entry to shard ``part`` of the parameters. Takes the run's lock."""
        with self._lock:
            number = self._memory.applied[part] + 1
            if number > self._log.appended:
                return
            entry = self._log.entry(number)
            if not self._is_orphan(entry):
                return
            # Skip an entry that loads or saves a checkpoint: only the dead worker could have done that.
            if entry.kind in (LOAD, SAVE):
                self._memory.applied[part] = number
            else:
                assert self.applier is not None
                self.applier.apply(part, entry)
        self._run_state.notify(self._rank)

    def await_slower(self) -> float:
        """At ``--pace bounded``, waits while this worker is too many steps ahead, and copies the newest parameters.
        Returns the seconds waited."""
        run_state = self._run_state
        if self._bound is None:
            return 0.0
        run_state.notify(self._rank)  # wakes workers that wait for this worker to catch up
        begun = time.monotonic()
        run_state.wait(lambda: max(run_state.ended) or run_state.interrupt or self._ahead() or 1)
        waited = time.monotonic() - begun
        self.refresh()
        return waited

    def _ahead(self) -> Waiting | None:
        """At ``--pace bounded``, returns a ``Waiting`` while this worker is too many steps ahead; else None."""
        if self._bound is None:
            return None
        return within_bound(self._rank, self._bound << self._run_state.doublings, self._memory.clocks, self._run_state)


def applied_by(spec: OptimizerSpec, entry: Entry, part: int) -> int:
    """Returns which process applies ``entry`` to ``part``: a worker's rank, or ``workers`` + a server's rank."""
    if not entry.server_group or entry.kind in (LOAD, SAVE):
        return entry.by
    return spec.workers + part % server_group_size(entry.server_group)
