"""The status board: a small shared memory segment in which each process of a host publishes its state.

Every value is an aligned 8-byte word with one writer, so no reader sees a half-written value. *Members* are the
workers by rank, then the parameter servers. Each member has a counter, which rises when the member has published a
change. Other processes sleep until that counter changes. Values with several writers are written under the run's lock.

The board has room for every worker and server that the run may ever have. Only ranks below ``width`` are in use.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TypeAlias, TypeVar, cast

from paceline.core.data.load_balancing import Windows
from paceline.core.memory.atomics import ordered
from paceline.core.memory.journal import WORDS as JOURNAL_WORDS
from paceline.core.memory.journal import Journal, JournaledArray
from paceline.core.memory.participants import ParticipantTracker, TrackedRunState
from paceline.core.memory.sharding_state import PASSES, ShardingState, words_of_shares
from paceline.core.memory.stop_stats import WORDS as ACCOUNTS_WORDS
from paceline.core.memory.stop_stats import StopStats
from paceline.core.memory.worker_records import Records, words_of_records
from paceline.protocol.server_group import server_group_size
from paceline.protocol.sync_steps import AWAY, LEFT, NEVER, NOT_PARKED, Waiting
from paceline.system import futex, segment
from paceline.system.machine_limits import usable_cores

MAGIC = 0x31304C4341504C43
MAX_LOADERS = 1024  # many, since some scripts wrap a new DataLoader for every epoch
COLLECTIVES = MAX_LOADERS - 1  # a reserved loader index, whose epoch counter counts collective calls such as run.wrap
# Values of ``RunState.asleep``, which say what a process waits for. In order: other workers or servers, the worker that
# it serves, its pipeline stages, another data owner's process (vertical federated learning).
AWAITS_OTHERS, AWAITS_ITS_WORKER, AWAITS_ITS_STAGES, AWAITS_A_PARTY = 1, 2, 3, 4
_LINE = 8  # words in a cache line; each member's counter has its own cache line
_SPINS = 40
_WAIT_S = 0.5  # a sleeping process checks for an abort at least this often, even if no process wakes it

T = TypeVar("T")
# Type of a function like ``RunState.waiting``: its context manager marks this process as waiting, not as stuck.
ReportWaiting = Callable[[], AbstractContextManager[None]]


class Aborted(BaseException):
    """The launcher is stopping the run. A BaseException, so that ``except Exception`` in a script does not catch it."""


def _word(place: int) -> int:
    """Returns a property that reads and writes the 64-bit integer at index ``place`` of the shared status board."""

    def read(self: RunState) -> int:
        return self._words[place]

    def write(self: RunState, value: int) -> None:
        self._words[place] = value

    return cast(int, property(read, write))


# a number of 64-bit words, or a function that computes it from (workers, servers)
_Size: TypeAlias = "int | Callable[[int, int], int]"


class _Column:
    """Descriptor for an array of 64-bit integers in ``RunState``. ``is_watched``: True if writes are journaled, so that
    they can be undone when the writer dies."""

    def __init__(self, size: _Size, *, is_watched: bool) -> None:
        self._size, self._is_watched = size, is_watched

    def __set_name__(self, run_state: type[RunState], name: str) -> None:
        self._name = name

    def __get__(self, run_state: RunState, kind: type[RunState]) -> memoryview[int] | JournaledArray:
        place = run_state.layout[self._name]
        found = run_state.journal.watch(0, place.start, place.stop) if self._is_watched else run_state._words[place]
        vars(run_state)[self._name] = found  # caches the words in the instance
        return found

    def words(self, workers: int, servers: int) -> int:
        return self._size if isinstance(self._size, int) else self._size(workers, servers)


def _column(size: _Size = lambda workers, _: workers) -> memoryview[int]:
    return cast("memoryview[int]", _Column(size, is_watched=False))


def _watched(size: _Size = lambda workers, _: workers) -> JournaledArray:
    return cast(JournaledArray, _Column(size, is_watched=True))


def layout(workers: int, servers: int) -> dict[str, slice]:
    """Returns for each array attribute of ``RunState``, by name, its range of 64-bit words in the shared memory."""
    places, start = {}, 2 * _LINE
    for name, column in vars(RunState).items():
        if isinstance(column, _Column):
            places[name] = slice(start, start + column.words(workers, servers))
            start = -(-places[name].stop // _LINE) * _LINE
    return places


class RunState(TrackedRunState):
    """The shared memory in which a host's processes publish their state, mapped into this process. ``RunStateView`` in
    ``protocol/sync_steps.py`` explains the attributes that have no comment here."""

    aborting = _word(3)
    interrupted_by = _word(4)  # number of the signal that asked the workers to stop, or 0
    published = _word(5)  # number of collective calls (run.wrap, ...) whose shared memory is ready
    launcher_alarms = _word(6)
    checkpoint = _word(7)  # step of the last checkpoint, counted by the script's first optimizer
    owes = _word(8)  # 1 while other workers must still finish a dead worker's last step
    worker_alarms = _word(9)
    wanted = _word(10)  # number of workers that the run should have
    joins = _word(11)
    server_group = _word(12)  # encodes which parameter servers apply gradients now (protocol/server_group.py)
    width = _word(13)
    kept_servers = _word(14)  # number of servers that stay; servers with higher ranks should leave
    # how many times ``--adapt pace`` has doubled the staleness bound or the number of local steps
    doublings = _word(15)

    # Each array below has a value for each worker.
    gone = _column()
    deaths = _column()
    given_up = _column()
    leaving = _column()
    coming = _watched()
    settled = _watched()
    # two values for each worker, its position in the data: ID of the epoch, number of batches read
    places = _watched(lambda workers, _: 2 * workers)
    parked = _column()
    out = _column()
    ended = _column()
    asks = _column()
    answers = _watched()
    # A bit for each of the worker's last gradients: 1 if NaN or infinite (protocol/nonfinite_policy.py).
    strikes = _column()
    # number of the worker's current batch; 0 if it has none, or its process has not finished a step yet
    current_batch = _column()
    longest_ns = _column()  # the longest time that the worker has computed for one step, in nanoseconds
    sent_samples = _column()  # number of samples in the worker's last gradient
    # In asynchronous training: the total number of samples in the worker's gradients that were applied.
    trained_samples = _watched()
    recorded = _column()  # sequence number and length of the worker's newest record (core/memory/worker_records.py)
    adopted_workers = _column()  # process ID of a worker that torchrun or Ray has started on this host, else 0

    exits = _column(1)
    # 1 if ``out``, the set of workers that steps do not wait for, must be recomputed when the lock is released. Stays 1
    # while any worker waits at the end of an epoch.
    roll_is_due = _column(1)

    # Each array below has one or more values for each DataLoader.
    evaluated = _column(MAX_LOADERS)
    trained = _column(MAX_LOADERS)
    decided = _watched(MAX_LOADERS)  # the last epoch after which workers checked whether training is over
    returned = _watched(MAX_LOADERS)
    drained = _watched(MAX_LOADERS)
    shardings = _watched(MAX_LOADERS * PASSES)
    lost = _watched(MAX_LOADERS * PASSES)
    # each worker's batch size, as adjusted to its speed by ``--balance``
    windows = _watched(lambda workers, _: Windows.words_needed(workers))
    _shares = _watched(lambda workers, _: MAX_LOADERS * PASSES * words_of_shares(workers))
    _outs = _watched(lambda workers, _: MAX_LOADERS * PASSES * workers)
    _passes = _column(lambda workers, _: MAX_LOADERS * workers)
    _looks = _column(lambda workers, _: MAX_LOADERS * 2 * workers * 3)

    # For each worker, then for each server: what the process waits for (AWAITS_...), or 0 if it does not wait.
    asleep = _column(lambda workers, servers: workers + servers)
    # dummy target: processes that are neither worker nor server write here instead of to ``asleep``
    _spare = _column(1)
    # a futex counter for each process: it is incremented to wake the processes that wait for that one
    _counters = _column(lambda workers, servers: (workers + servers + 1) * _LINE)

    _records = _column(lambda workers, _: words_of_records(workers))
    _stop_stats = _watched(ACCOUNTS_WORDS)
    _journal = _column(JOURNAL_WORDS)

    def __init__(self, memory: segment.Memory) -> None:
        words = ordered(memoryview(memory).cast("Q"))
        assert words[0] == MAGIC, "not a board"
        self._memory = memory
        self._view(words, memoryview(memory).cast("d"), segment.address(memory), words[1], words[2])
        # usable CPU cores; ``wait`` spins only if there is a core for every process, so 0 disables spinning
        self.cores = usable_cores()

    def _view(
        self, words: memoryview[int], floats: memoryview[float], address: int, workers: int, servers: int
    ) -> None:
        self._words, self._floats, self._address = words, floats, address
        self.workers, self.servers, self.members = workers, servers, workers + servers
        self.layout = layout(workers, servers)
        self.common = self.members
        self._events = self.layout["_counters"].start
        self.journal = Journal(self._journal)
        self.journal.map(0, words)
        self.roll = ParticipantTracker(self)
        self.stop_stats = StopStats(self._stop_stats)
        self.records = Records(self.recorded, self._records)
        self.shares = ShardingState(self.shardings, self.lost, self._shares, self._outs, workers)
        self._asleep = self._spare  # the shared integer in which this process publishes what it waits for
        # Callbacks of ``wait``. ``on_alarm`` runs when another process has called ``notify_all``. ``waits_for`` returns
        # what this process waits for, which is published while it sleeps.
        self.on_alarm: Callable[[Callable[[], object]], None] = lambda ask: None
        self.waits_for: Callable[[], int] = lambda: AWAITS_OTHERS
        self.waited_s = 0.0  # how long this process has waited in ``wait``
        self._heard = 0  # the count of wake-up requests (``notify_all``) that this process has already handled

    @staticmethod
    def create(workers: int, servers: int, *, places: tuple[int, int] | None = None) -> int:
        """Creates a status board and returns its file descriptor. ``places``: the most (workers, servers) that the run
        may ever have."""
        most, max_servers = places or (workers, servers)
        columns = layout(most, max_servers)
        fd = segment.create("the board", max(column.stop for column in columns.values()) * 8)
        with segment.attach(fd) as memory:
            words = memoryview(memory).cast("Q")
            for worker in range(workers, most):
                words[columns["gone"].start + worker], words[columns["out"].start + worker] = LEFT, 1
            words[13], words[10], words[12], words[14] = workers, workers, servers, servers
            words[1], words[2], words[0] = most, max_servers, MAGIC
            words.release()
        return fd

    @property
    def abort(self) -> bool:
        return self.aborting != 0

    @property
    def interrupt(self) -> bool:
        """True after Ctrl-C or SIGTERM. All workers then stop after the same step."""
        return self.interrupted_by != 0

    def request_checkpoint(self, number: int) -> None:
        """Asks all workers for a checkpoint at step ``number``. Call this method under the run's lock."""
        self.checkpoint = number
        self.notify_all()

    def notify_all(self) -> None:
        """Makes all workers, also sleeping ones, read the board again. Call this method under the run's lock."""
        self.worker_alarms += 1
        self.wake_all()

    @property
    def alarms(self) -> int:
        return self.launcher_alarms + self.worker_alarms

    def register_process(self, member: int, adopted: int = 0) -> None:
        """Registers this process as worker or server ``member``. ``adopted``: the process ID, if torchrun or
        Ray has started the worker."""
        self._asleep = self.asleep[member : member + 1]
        self._asleep[0] = 0
        if member < self.workers:
            self.current_batch[member] = self.strikes[member] = 0
            self.adopted_workers[member] = adopted

    @contextmanager
    def waiting(self, what: int = AWAITS_OTHERS) -> Iterator[None]:
        """Reports this process as waiting within the ``with`` block. For blocking calls other than ``wait``."""
        self._asleep[0] = what
        try:
            yield
        finally:
            self._asleep[0] = 0

    def is_awaited(self, member: int) -> bool:
        """True if some worker waits for other workers or servers, and the process ``member`` is not in such a wait."""
        return self.asleep[member] != AWAITS_OTHERS and any(word == AWAITS_OTHERS for word in self.asleep[: self.width])

    def publish(self, number: int) -> None:
        """Announces that the shared memory of collective call ``number`` is ready. Call this under the run's lock."""
        self.published = number
        self.notify(self.common)

    def passes(self, loader: int) -> memoryview[int]:
        start = range(MAX_LOADERS)[loader] * self.workers
        return self._passes[start : start + self.workers]

    def epoch_stats(self, loader: int, number: int, worker: int) -> memoryview[float]:
        """Returns a worker's sums over epoch ``number``: [loss x samples, samples, steps]. Two epochs are stored."""
        start = self.layout["_looks"].start + ((loader * 2 + number % 2) * self.workers + worker) * 3
        return self._floats[start : start + 3]

    def notify(self, member: int) -> None:
        """Wakes the processes that wait for a change by ``member``, a worker or server. Call this after the change.

        ``notify(run_state.common)`` wakes processes that wait for any member's change. Call that under the run's lock.
        """
        index = self._events + member * _LINE
        self._words[index] += 1
        futex.wake(self._address + index * 8)

    @property
    def has_unreplaced_worker(self) -> bool:
        """True while a dead worker has not been replaced yet."""
        return any(
            self.gone[worker] == AWAY or self.deaths[worker] > self.settled[worker] for worker in range(self.width)
        )

    def set_abort(self) -> None:
        self.aborting = 1
        self.wake_all()

    def mark_dead(self, worker: int, *, for_good: bool) -> None:
        """Announces that a worker has died. ``for_good``: no replacement follows. Only the launcher calls this."""
        self.deaths[worker] += 1
        if for_good:
            # Collective calls, such as run.barrier, no longer wait for the dead worker. The next optimizer step still
            # waits, until another worker has handled the death.
            if self.parked[worker] == COLLECTIVES + 1:
                self.parked[worker] = NOT_PARKED
            self.passes(COLLECTIVES)[worker] = NEVER
        self.given_up[worker] = self.given_up[worker] or for_good
        self.launcher_alarms += 1
        self.notify(worker)  # wakes processes that wait for the dead worker
        self.wake_all()

    def mark_joining(self, worker: int, collectives: int) -> None:
        """Announces that an additional worker is about to start. Only the launcher calls this.

        ``collectives``: the number of collective calls, such as run.wrap, that have shared memory. The other workers
        treat the new worker like the replacement of a dead worker (docs/design/checkpoints-and-scaling.md).
        """
        self.passes(COLLECTIVES)[worker] = collectives
        # bypasses ``self.coming``, whose writes need the run's lock
        self._words[self.layout["coming"].start + worker] = 1
        self.leaving[worker] = 0
        self.given_up[worker] = 0
        self.deaths[worker] += 1
        self.width = max(self.width, worker + 1)
        self.launcher_alarms += 1
        self.wake_all()

    def set_interrupt(self, number: int = signal.SIGINT) -> None:
        """Asks all workers to stop after the current step, because the user has sent signal ``number``."""
        self.interrupted_by = self.interrupted_by or number

    def wake_all(self) -> None:
        for member in range(self.members + 1):
            futex.wake(self._address + (self._events + member * _LINE) * 8)

    def wait(self, ask: Callable[[], T | Waiting]) -> T:
        """Calls ``ask`` until the answer is not Waiting, and returns the answer. Before each new call, sleeps until the
        worker or server named in Waiting has changed its status. Raises Aborted when the launcher stops the run."""
        answer = ask()
        begun_s = time.monotonic() if isinstance(answer, Waiting) else None
        # Spins before sleeping, since waking up takes 10 to 50 microseconds. Spinning needs a core for every process.
        spins = _SPINS if self.wanted + server_group_size(self.server_group) <= self.cores else 0
        while isinstance(answer, Waiting):
            if self.abort:
                raise Aborted(answer.reason)
            if self.alarms != self._heard:
                self._heard = self.alarms
                self.on_alarm(ask)
                answer = ask()
                continue
            if spins:
                spins -= 1
                answer = ask()
                continue
            index = self._events + answer.on * _LINE
            seen = self._words[index]
            again = ask()
            if isinstance(again, Waiting) and again.on == answer.on:
                self._asleep[0] = self.waits_for()
                futex.wait(self._address + index * 8, seen & 0xFFFFFFFF, _WAIT_S)
                self._asleep[0] = 0
                again = ask()
            answer = again
        if begun_s is not None:
            self.waited_s += time.monotonic() - begun_s
        return answer
