"""Orders all changes to an optimizer's parameters, for ``--pace quorum``, ``bounded`` and ``async``.

Each change is a log entry in shared memory. The laws
  1. An entry is appended under the run's lock and gets the next number, 1, 2, ...
  2. The parameters are divided into parts. Each part applies all entries in the order of their numbers. A process may
     apply entry t to a part when ``applied[part]`` is t-1, and then sets it to t. So only one process at a time writes
     or copies a part, and all parts go through the same versions.
  3. A worker that has appended an entry waits until the entry is applied to all parts. So each worker has at most one
     unapplied entry, and a ring buffer of RING_SIZE entries is large enough.

Kinds of entries (the *members* are the workers that an entry serves):
  - STEP averages the gradients of its members, updates the parameters and copies them to the members.
  - COPY only copies the parameters to its members.
  - LOAD replaces the parameters and the optimizer's state by those of the worker that appended the entry.
  - SAVE copies parameters and state for a checkpoint.
"""

from __future__ import annotations

from collections.abc import MutableSequence, Sequence
from dataclasses import dataclass

from paceline.paces import MAX_WORKERS
from paceline.protocol.server_group import encode_server_group, server_group_size

# 64-bit integers in shared memory, or a list in a test.
type SharedInts = MutableSequence[int] | memoryview[int]

STEP = 1
COPY = 2
LOAD = 3
SAVE = 4
RING_SIZE = 2 * MAX_WORKERS
_MASK_WORDS = MAX_WORKERS // 64  # a set of workers is a bit mask of this many 64-bit words
_HEADER_WORDS = 16
_ENTRY_WORDS = 8
_LAST_ENTRY_WORDS = 4  # a ``WorkerLastLogEntry`` is stored in this many 64-bit words
_LAST_APPENDED = 0
_VERSION = 1
_LAST_LOAD = 2
_LAST_PUBLISHED = 3
_READY_MASK = 4
_SERVER_GROUP = 8


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A log entry: one change to the parameters, appended by worker ``author_rank``.

    ``param_version``: the number of optimizer steps up to this entry. ``staleness``: how many steps were applied after
    the workers read the parameters for these gradients. ``members``: the workers whose gradients are applied.
    ``server_group``: encodes the parameter servers that apply the entry (protocol/server_group.py); 0 if workers apply
    it.
    """

    seq: int
    kind: int
    author_rank: int
    param_version: int
    staleness: int
    members: tuple[int, ...]
    server_group: int = 0


@dataclass(frozen=True, slots=True)
class WorkerLastLogEntry:
    """The last log entry that includes a given worker. ``num_members``: how many workers the entry includes."""

    seq: int
    param_version: int
    author_rank: int
    num_members: int


def update_log_num_words(workers: int) -> int:
    return _HEADER_WORDS + RING_SIZE * _ENTRY_WORDS + workers * _LAST_ENTRY_WORDS


class UpdateLog:
    """The ordered log of asynchronous optimizer steps, in the shared memory ``words`` (zeros at first). Write only
    while holding the run's lock.
    ``journaled``: the same memory, but changes made through ``journaled`` are undone if the writer dies
    (core/memory/journal.py)."""

    def __init__(self, words: SharedInts, workers: int, journaled: SharedInts | None = None) -> None:
        self.words = words
        self._max_workers = workers
        self._journaled_words = words if journaled is None else journaled
        self._worker_last_entries_offset = _HEADER_WORDS + RING_SIZE * _ENTRY_WORDS

    @property
    def last_appended_seq(self) -> int:
        """The number of the last log entry. Without the run's lock, read ``last_published_seq`` instead."""
        return self.words[_LAST_APPENDED]

    @property
    def last_published_seq(self) -> int:
        """The number of the last log entry that may be read without the run's lock, and applied."""
        return self.words[_LAST_PUBLISHED]

    @property
    def param_version(self) -> int:
        """The number of optimizer steps in the log, applied or not."""
        return self.words[_VERSION]

    @property
    def last_load_seq(self) -> int:
        """The number of the last log entry that loaded new parameters, e.g. from a checkpoint."""
        return self.words[_LAST_LOAD]

    @property
    def server_group_start_and_size(self) -> tuple[int, int]:
        """Returns (first, size): ``size`` parameter servers apply the log entries from number ``first`` on. A caller
        without the run's lock must read ``last_published_seq`` first; the result then holds for entries up to
        ``last_published_seq``."""
        word = self.words[_SERVER_GROUP]
        return word >> 16, server_group_size(word)

    def append(
        self, kind: int, author_rank: int, members: Sequence[int], staleness: int = 0, server_group: int = 0
    ) -> LogEntry:
        words = self.words
        journaled = self._journaled_words
        seq = words[_LAST_APPENDED] + 1
        version = words[_VERSION] + (kind == STEP)
        start = _entry_offset(seq)
        words[start] = kind | server_group << 8
        words[start + 1] = author_rank
        words[start + 2] = version
        words[start + 3] = staleness
        for index, mask in enumerate(ranks_to_masks(members, _MASK_WORDS), start + 4):
            words[index] = mask
        for member in members:
            offset = self._worker_last_entries_offset + member * _LAST_ENTRY_WORDS
            journaled[offset + 1] = version
            journaled[offset + 2] = author_rank
            journaled[offset + 3] = len(members)
            journaled[offset] = seq
        journaled[_VERSION] = version
        if server_group_size(server_group) != server_group_size(words[_SERVER_GROUP]):
            journaled[_SERVER_GROUP] = encode_server_group(seq, server_group_size(server_group))
        if kind == LOAD:
            journaled[_LAST_LOAD] = seq
        journaled[_LAST_APPENDED] = seq  # written last, since this write commits the entry
        return LogEntry(seq, kind, author_rank, version, staleness, tuple(members), server_group)

    def restore_param_version(self, version: int) -> None:
        """Sets the optimizer step count to that of a loaded checkpoint. Call it before the first ``append``."""
        self._journaled_words[_VERSION] = version

    def read_entry(self, seq: int) -> LogEntry:
        """Returns log entry ``seq``. Only the last RING_SIZE entries are stored."""
        words = self.words
        start = _entry_offset(seq)
        kind = words[start]
        author_rank = words[start + 1]
        version = words[start + 2]
        staleness = words[start + 3]
        return LogEntry(seq, kind & 0xFF, author_rank, version, staleness, self._read_worker_set(start + 4), kind >> 8)

    def last_entry_of_worker(self, worker: int) -> WorkerLastLogEntry:
        """Returns the last log entry that includes this worker. The result is final once the entry is published."""
        start = self._worker_last_entries_offset + worker * _LAST_ENTRY_WORDS
        words = self.words
        return WorkerLastLogEntry(words[start], words[start + 1], words[start + 2], words[start + 3])

    @property
    def ready_workers(self) -> tuple[int, ...]:
        """The workers whose gradients are ready for the next step (pace quorum), lowest rank first."""
        return self._read_worker_set(_READY_MASK)

    def mark_ready(self, worker: int) -> None:
        self._journaled_words[_READY_MASK + worker // 64] |= 1 << worker % 64

    def unmark_ready(self, worker: int) -> None:
        self._journaled_words[_READY_MASK + worker // 64] &= ~(1 << worker % 64)

    def clear_ready(self) -> None:
        for index in range(_MASK_WORDS):
            self._journaled_words[_READY_MASK + index] = 0

    def publish(self) -> bool:
        """Makes new log entries visible to other processes. Returns True if there are any. Call it just before
        releasing the run's lock."""
        has_new = self.words[_LAST_PUBLISHED] != self.words[_LAST_APPENDED]
        self.words[_LAST_PUBLISHED] = self.words[_LAST_APPENDED]
        return has_new

    def _read_worker_set(self, start: int) -> tuple[int, ...]:
        return masks_to_ranks(
            [self.words[start + index] for index in range(min(_MASK_WORDS, -(-self._max_workers // 64)))]
        )


def ranks_to_masks(workers: Sequence[int], size: int) -> list[int]:
    masks = [0] * size
    for worker in workers:
        masks[worker // 64] |= 1 << worker % 64
    return masks


def masks_to_ranks(masks: Sequence[int]) -> tuple[int, ...]:
    return tuple(
        64 * index + bit for index, mask in enumerate(masks) for bit in range(mask.bit_length()) if mask >> bit & 1
    )


def _entry_offset(seq: int) -> int:
    return _HEADER_WORDS + seq % RING_SIZE * _ENTRY_WORDS
