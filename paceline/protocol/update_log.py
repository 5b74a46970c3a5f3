"""Orders all changes to an optimizer's parameters, for ``--pace quorum``, ``bounded`` and ``async``.

Each change is a log entry in shared memory. The laws
  1. An entry is appended under the run's lock and gets the next number, 1, 2, ...
  2. The parameters are divided into parts. Each part applies all entries in the order of their numbers. A process may
     apply entry t to a part when ``applied[part]`` is t-1, and then sets it to t. So only one process at a time writes
     or copies a part, and all parts go through the same versions.
  3. A worker that has appended an entry waits until the entry is applied to all parts. So each worker has at most one
     unapplied entry, and a ring buffer of RING entries is large enough.

Kinds of entries (the *members* are the workers that an entry serves):
  - STEP averages the gradients of its members, updates the parameters and copies them to the members.
  - COPY only copies the parameters to its members.
  - LOAD replaces the parameters and the optimizer's state by those of the worker that appended the entry.
  - SAVE copies parameters and state for a checkpoint.
"""

from __future__ import annotations

from collections.abc import MutableSequence, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from paceline.paces import MAX_WORKERS
from paceline.protocol.server_group import server_group_size, server_group_word

Words: TypeAlias = "MutableSequence[int] | memoryview[int]"  # 64-bit integers in shared memory, or a list in a test

STEP, COPY, LOAD, SAVE = 1, 2, 3, 4
RING = 2 * MAX_WORKERS
_SETS = MAX_WORKERS // 64  # a set of workers is a bit mask of this many 64-bit words
_HEADER = 16
_ENTRY = 8
_FATE = 4  # a ``LastEntry`` is stored in this many 64-bit words
_APPENDED, _VERSION, _LOADED, _SEEN, _OFFERED = 0, 1, 2, 3, 4
_SERVER_GROUP = 8


@dataclass(frozen=True, slots=True)
class Entry:
    """A log entry: one change to the parameters, appended by worker ``by``.

    ``version``: the number of optimizer steps up to this entry. ``staleness``: how many steps were applied since the
    gradients' parameters were read. ``members``: the workers whose gradients are applied. ``server_group``: encodes the
    parameter servers that apply the entry (protocol/server_group.py); 0 if workers apply it.
    """

    number: int
    kind: int
    by: int
    version: int
    staleness: int
    members: tuple[int, ...]
    server_group: int = 0


@dataclass(frozen=True, slots=True)
class LastEntry:
    """The last log entry that includes a given worker. ``members``: how many workers the entry includes."""

    number: int
    version: int
    by: int
    members: int


def words_needed(workers: int) -> int:
    return _HEADER + RING * _ENTRY + workers * _FATE


class Log:
    """The ordered log of asynchronous optimizer steps, in the shared memory ``words`` (zeros at first). Write only
    while holding the run's lock.
    ``kept``: the same memory, but changes made through ``kept`` are undone if the writer dies
    (core/memory/journal.py)."""

    def __init__(self, words: Words, workers: int, kept: Words | None = None) -> None:
        self.words, self._workers = words, workers
        self._kept = words if kept is None else kept
        self._fates = _HEADER + RING * _ENTRY

    @property
    def appended(self) -> int:
        """The number of the last log entry. Without the run's lock, read ``seen`` instead."""
        return self.words[_APPENDED]

    @property
    def seen(self) -> int:
        """The number of the last log entry that may be read without the run's lock, and applied."""
        return self.words[_SEEN]

    @property
    def version(self) -> int:
        """The number of optimizer steps in the log, applied or not."""
        return self.words[_VERSION]

    @property
    def loaded(self) -> int:
        """The number of the last log entry that replaced the parameters by loaded ones."""
        return self.words[_LOADED]

    @property
    def server_group(self) -> tuple[int, int]:
        """Returns (first, size): ``size`` parameter servers apply the log entries from number ``first`` on. A caller
        without the run's lock must read ``seen`` first; the result then holds for entries up to ``seen``."""
        word = self.words[_SERVER_GROUP]
        return word >> 16, server_group_size(word)

    def append(self, kind: int, by: int, members: Sequence[int], staleness: int = 0, server_group: int = 0) -> Entry:
        words, kept = self.words, self._kept
        number = words[_APPENDED] + 1
        version = words[_VERSION] + (kind == STEP)
        start = _place(number)
        words[start], words[start + 1], words[start + 2], words[start + 3] = (
            kind | server_group << 8,
            by,
            version,
            staleness,
        )
        for place, mask in enumerate(to_masks(members, _SETS), start + 4):
            words[place] = mask
        for member in members:
            fate = self._fates + member * _FATE
            kept[fate + 1], kept[fate + 2], kept[fate + 3] = version, by, len(members)
            kept[fate] = number
        kept[_VERSION] = version
        if server_group_size(server_group) != server_group_size(words[_SERVER_GROUP]):
            kept[_SERVER_GROUP] = server_group_word(number, server_group_size(server_group))
        if kind == LOAD:
            kept[_LOADED] = number
        kept[_APPENDED] = number  # written last, since this adds the entry to the log
        return Entry(number, kind, by, version, staleness, tuple(members), server_group)

    def go_on_from(self, version: int) -> None:
        """Sets the number of optimizer steps that a loaded checkpoint includes. Call it before the first ``append``."""
        self._kept[_VERSION] = version

    def entry(self, number: int) -> Entry:
        """Returns log entry ``number``. Only the last RING entries are stored."""
        words, start = self.words, _place(number)
        kind, by, version, staleness = words[start], words[start + 1], words[start + 2], words[start + 3]
        return Entry(number, kind & 0xFF, by, version, staleness, self._read_set(start + 4), kind >> 8)

    def fate(self, worker: int) -> LastEntry:
        """Returns the last log entry that includes this worker. The result is final once the entry is published."""
        start = self._fates + worker * _FATE
        words = self.words
        return LastEntry(words[start], words[start + 1], words[start + 2], words[start + 3])

    @property
    def offered(self) -> tuple[int, ...]:
        """The workers whose gradients are ready for the next step (pace quorum), lowest rank first."""
        return self._read_set(_OFFERED)

    def offer(self, worker: int) -> None:
        self._kept[_OFFERED + worker // 64] |= 1 << worker % 64

    def withdraw(self, worker: int) -> None:
        self._kept[_OFFERED + worker // 64] &= ~(1 << worker % 64)

    def clear_offers(self) -> None:
        for place in range(_SETS):
            self._kept[_OFFERED + place] = 0

    def publish(self) -> bool:
        """Shows new log entries to other processes. Returns True if there are any. Call it just before releasing the
        run's lock."""
        fresh = self.words[_SEEN] != self.words[_APPENDED]
        self.words[_SEEN] = self.words[_APPENDED]
        return fresh

    def _read_set(self, start: int) -> tuple[int, ...]:
        return from_masks([self.words[start + place] for place in range(min(_SETS, -(-self._workers // 64)))])


def to_masks(workers: Sequence[int], size: int) -> list[int]:
    masks = [0] * size
    for worker in workers:
        masks[worker // 64] |= 1 << worker % 64
    return masks


def from_masks(masks: Sequence[int]) -> tuple[int, ...]:
    return tuple(
        64 * place + bit for place, mask in enumerate(masks) for bit in range(mask.bit_length()) if mask >> bit & 1
    )


def _place(number: int) -> int:
    return _HEADER + number % RING * _ENTRY
