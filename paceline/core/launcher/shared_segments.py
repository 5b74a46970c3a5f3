"""Creates the shared memory of a run, and keeps it for processes that start later."""

from __future__ import annotations

import os
from collections.abc import Iterator

from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import RunState
from paceline.protocol import messages
from paceline.system import segment


class SharedSegments:
    """The shared memory segments of collective calls, such as ``run.wrap``, indexed by the call's sequence number."""

    def __init__(self, run_state: RunState, lock: Lock) -> None:
        self._run_state, self._lock = run_state, lock
        self._kept: dict[int, tuple[messages.Memory, int]] = {}
        self._barrier_fd = -1  # file descriptor of the memory that all calls of run.barrier share; -1: none yet

    def __getitem__(self, number: int) -> tuple[messages.Memory, int]:
        return self._kept[number]

    def of_exchanges(self) -> Iterator[tuple[messages.Memory, int]]:
        return (kept for kept in self._kept.values() if kept[0].kind == "exchange")

    def make(self, request: messages.Wrap) -> None:
        """Creates the shared memory that a collective call needs. Raises HostError."""
        memory = messages.Memory(request.number, request.size_bytes, request.kind, request.spec, request.by_place)
        if request.kind == "barrier" and self._barrier_fd >= 0:
            self._kept[memory.number] = memory, self._barrier_fd
            return
        fd = segment.create(request.what, request.size_bytes, request.by_place, self._run_state.width)
        self._kept[memory.number] = memory, fd
        if request.kind == "barrier":
            self._barrier_fd = fd
        self._run_state.journal.map(memory.number, memoryview(segment.attach(fd)).cast("Q"))

    def mend(self) -> bool:
        """Undoes unfinished writes to shared memory by a process that died while it held the run's lock. Returns False
        if another process holds the lock now."""
        if not self._run_state.journal.is_clean:
            self._lock.try_recover()
        return self._run_state.journal.is_clean

    def reserve_place(self, rank: int) -> None:
        """Reserves memory for an additional worker. Raises HostError."""
        for memory, fd in self._kept.values():
            segment.reserve_place(fd, f"worker {rank}", memory.by_place, rank)

    def size_bytes(self, number: int) -> int:
        """Returns how much shared memory is allocated now for collective call ``number``."""
        return os.fstat(self._kept[number][1]).st_blocks * 512

    def close(self) -> None:
        for fd in {fd for _, fd in self._kept.values()}:
            os.close(fd)
        self._kept.clear()
