"""Detects stuck processes, and workers that all wait for each other.

/proc shows whether a process is active. The shared status board shows whom the process waits for.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import AWAITS_A_PARTY, AWAITS_ITS_STAGES, AWAITS_OTHERS, COLLECTIVES, RunState
from paceline.events import LongWait
from paceline.protocol import messages
from paceline.protocol.sync_steps import LEFT
from paceline.system.process_stats import Activity, activity, state, stopped_child

STOPPED_S = 1.0
NOTED_S = 30.0  # how long a process may be idle, while others wait for it, before the user is warned
_LOOK_S = 10.0  # most seconds between two checks of a process's CPU time and I/O
_MEDIANS, _LONGEST = 20.0, 2.0
_STOP_S = 10.0
_SHOWN_S = 3.0  # how long workers wait for a process before the progress line names it
_ALL_WAIT_S, _ANSWER_S = 3.0, 1.0
Whose = tuple[str, int]  # role and rank of a process


@dataclass
class _Idle:
    """Tracks a process that has been idle since ``since_s``. ``seen``: its CPU time and I/O as measured at
    ``looked_s``.
    """

    pid: int
    since_s: float
    looked_s: float
    seen: Activity


class IdleWatch:
    """Finds stuck processes. Calls ``note`` to warn the user when a process is idle while other processes wait for it.

    A process is stuck if it has been stopped (SIGSTOP) for a second. A process that others wait for is also stuck if
      - one of its child processes has been stopped for a second
      - it and its child processes have not computed, read or written anything for ``hang_s``
      - it is a worker that has had the same batch for ``hang_s``, and for longer than any step takes.
    """

    def __init__(
        self,
        run_state: RunState,
        hang_s: float,
        note: Callable[[str, str, int], None] = lambda text, role, rank: None,
        proc: Path = Path("/proc"),
    ) -> None:
        self._run_state, self._hang_s, self._note, self._proc = run_state, hang_s, note, proc
        self._recent_s: deque[float] = deque(maxlen=101)  # durations of the last steps of all workers
        self._since: dict[tuple[Whose, str], tuple[object, float]] = {}
        self._idle: dict[Whose, _Idle] = {}
        self._noted: set[tuple[Whose, int]] = set()

    def steps_took(self, seconds: Iterable[float]) -> None:
        self._recent_s.extend(seconds)

    def stuck(self, alive: Mapping[Whose, int], now_s: float) -> Iterator[tuple[Whose, str]]:
        """Yields role and rank of each stuck process, and the reason. ``alive``: (role, rank) -> process ID."""
        for whose, pid in alive.items():
            if whose[0] == "worker":
                # The worker itself, if torchrun or Ray started it.
                pid = self._run_state.adopted_workers[whose[1]] or pid
            if reason := self._find(whose, pid, now_s):
                for what in ("stopped", "busy"):
                    self._since.pop((whose, what), None)
                self._idle.pop(whose, None)
                yield whose, f"(pid {pid}) {reason}"

    def _find(self, whose: Whose, pid: int, now_s: float) -> str:
        """Returns why this process is stuck, or ""."""
        its_state = state(self._proc, pid)
        if not its_state:
            return ""  # the process has ended, so it is not stuck
        role, rank = whose
        is_awaited = self._is_awaited(role, rank)
        rests = is_awaited and its_state != "R"
        # A worker may take any time for a batch while no other worker waits for it.
        counts = role == "worker" and is_awaited and self._run_state.is_awaited(rank)
        batch = self._run_state.current_batch[rank] if counts else 0
        child = stopped_child(self._proc, pid) if rests and its_state != "T" else ""
        stopped_s = self._lasts((whose, "stopped"), (pid, child) if child or its_state == "T" else None, now_s)
        busy_s = self._lasts((whose, "busy"), (pid, batch) if batch else None, now_s)
        if stopped_s >= STOPPED_S:
            told = f"has been stopped for {stopped_s:.1f} s"
            return f"waits for its child process {child}, which {told}" if child else told
        if not rests:
            self._idle.pop(whose, None)
        elif idle := self._look_at(whose, pid, now_s):
            return idle
        if busy_s >= self._overdue_s():
            return f"has not finished a step for {busy_s:.0f} s while others wait for it"
        return ""

    def _is_awaited(self, role: str, rank: int) -> bool:
        """True if other processes wait for this process, and this process does not wait for any. Also true for a worker
        that waits for its pipeline stages, which are child processes of the worker."""
        if role == "party":
            return AWAITS_A_PARTY in self._run_state.asleep
        member = rank if role == "worker" else self._run_state.workers + rank
        awaits = self._run_state.asleep[member]
        return awaits == AWAITS_ITS_STAGES or (not awaits and self._run_state.is_awaited(member))

    def _overdue_s(self) -> float:
        """Returns how many seconds a worker may spend on one batch before it counts as stuck.

        The limit exceeds the longest step so far, because slow steps, such as those that compile, may recur.
        """
        usual_s = median(self._recent_s) if self._recent_s else 0.0
        return max(self._hang_s, _MEDIANS * usual_s, _LONGEST * max(self._run_state.longest_ns) / 1e9)

    @property
    def stop_s(self) -> float:
        """Seconds that workers may take to finish their step and save a checkpoint after Ctrl-C, before they are
        killed. Grows with the longest step so far, including the script's work before that step, such as an evaluation.
        """
        return max(_STOP_S, _LONGEST * max(self._run_state.longest_ns) / 1e9)

    def _look_at(self, whose: Whose, pid: int, now_s: float) -> str:
        """Returns why the process is stuck if it has been idle for ``hang_s``, else "". Warns the user earlier."""
        idle = self._idle.get(whose)
        if idle is None or idle.pid != pid:
            self._idle[whose] = _Idle(pid, now_s, now_s, activity(self._proc, pid))
            return ""
        span_s = now_s - idle.looked_s
        if span_s < min(_LOOK_S, self._hang_s / 4) and now_s - idle.since_s < self._hang_s:
            return ""
        seen = activity(self._proc, pid)
        if seen.was_active_since(idle.seen, span_s):
            idle.since_s = now_s
        idle.seen, idle.looked_s = seen, now_s
        idle_s = now_s - idle.since_s
        children = f", nor have its child processes ({', '.join(sorted(set(seen.children)))})" if seen.children else ""
        told = f"has done nothing for {idle_s:.0f} s while others wait for it{children}"
        if idle_s >= self._hang_s:
            return told
        if idle_s >= NOTED_S and (whose, pid) not in self._noted:
            self._noted.add((whose, pid))
            role, rank = whose
            text = f"{role} {rank} (pid {pid}) {told}; after {self._hang_s:g} s it is replaced (--hang-timeout)"
            self._note(text, role, rank)
        return ""

    def _lasts(self, what: tuple[Whose, str], value: object, now_s: float) -> float:
        """Returns for how many seconds ``value`` has been unchanged; 0 if it is None. ``what``: the key under which the
        value is tracked, as (process, name).
        """
        seen, since_s = self._since.get(what, (None, now_s))
        if value is None or seen != value:
            since_s = now_s
        self._since[what] = value, since_s
        return now_s - since_s


class WaitWatch:
    """Finds the processes that workers have waited some seconds for, without finishing a step."""

    def __init__(self, run_state: RunState) -> None:
        self._run_state, self._is_shown = run_state, False
        self._since_s, self._samples = 0.0, 0

    def news(self, alive: Collection[Whose], now_s: float) -> LongWait | None:
        """Returns what the progress line should say, or None if there is no long wait and none has just ended."""
        run_state, samples = self._run_state, sum(self._run_state.trained_samples)
        workers = [rank for role, rank in alive if role == "worker" and run_state.gone[rank] != LEFT]
        whom = [f"worker {rank}" for rank in sorted(workers) if run_state.is_awaited(rank)]
        servers = sorted(rank for role, rank in alive if role == "server")
        whom = whom or [f"server {rank}" for rank in servers if run_state.is_awaited(run_state.workers + rank)]
        if not whom or samples != self._samples:
            self._since_s, self._samples = now_s, samples
        was_shown, self._is_shown = self._is_shown, now_s >= self._since_s + _SHOWN_S
        if self._is_shown:
            return LongWait(tuple(whom), now_s - self._since_s)
        return LongWait((), 0.0) if was_shown else None


class DeadlockCheck:
    """Detects a deadlock: all workers wait for each other, for example one in ``run.sum`` and another in
    ``optimizer.step``."""

    def __init__(self, run_state: RunState, lock: Lock) -> None:
        self._run_state, self._lock = run_state, lock
        # The time at which all workers began to wait, and the time at which the launcher last asked them to confirm it.
        self._since_s, self._asked_s = math.inf, -math.inf
        self._places: dict[int, str] = {}  # worker -> the script line at which it waits

    def record(self, rank: int, message: messages.AnyMessage) -> None:
        if isinstance(message, messages.Wrap | messages.BlockedAt):
            self._places[rank] = message.place

    def find_deadlock(self, alive: Collection[Whose], now_s: float) -> messages.Failed | None:
        """Returns an error if all workers are in a deadlock, else None. Call this method several times a second."""
        if not self._all_wait(alive):
            if now_s > self._asked_s + _ANSWER_S:  # ignores the brief wake-up that the launcher's own query causes
                self._since_s = math.inf
            return None
        self._since_s = min(self._since_s, now_s)
        if now_s < self._since_s + _ALL_WAIT_S:
            return None
        if self._asked_s < self._since_s:
            self._asked_s = now_s
            with self._lock:
                # Each worker checks again whether it must wait, and reports its script's line.
                self._run_state.notify_all()
        return self._failure() if now_s > self._asked_s + _ANSWER_S else None

    def _all_wait(self, alive: Collection[Whose]) -> bool:
        run_state = self._run_state
        workers = [rank for rank in range(run_state.width) if run_state.gone[rank] != LEFT or run_state.coming[rank]]
        members = [*workers, *(run_state.workers + rank for role, rank in alive if role == "server")]
        return (
            # If all workers wait for the launcher's answer, that is no deadlock.
            any(run_state.parked[rank] != COLLECTIVES + 1 for rank in workers)
            and all(("worker", rank) in alive for rank in workers)
            and all(run_state.asleep[member] == AWAITS_OTHERS for member in members)
        )

    def _failure(self) -> messages.Failed:
        run_state, told = self._run_state, []
        for rank in range(run_state.width):
            if run_state.gone[rank] != LEFT:
                told.append(f"worker {rank}: {self._places.get(rank) or 'on another host'}")
            elif not (run_state.leaving[rank] or run_state.given_up[rank] or run_state.coming[rank]):
                told.append(f"worker {rank}: its script has ended")
        return messages.Failed(
            "ConfigError",
            f"the workers wait for each other. {'; '.join(told)}",
            "run.sum, run.mean, run.barrier, run.wrap and run.store wait until all workers have called them",
            "call these functions on all workers, not only if run.is_main; if a loss decides, average the loss first: "
            "loss = run.mean(loss); do not let a worker's own number of batches decide",
        )
