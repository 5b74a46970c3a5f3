"""The lock: one holder at a time, among threads and among processes, and none once the holder is dead."""

from __future__ import annotations

import os
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from paceline.core.memory.journal import JOURNAL_WORDS, UndoJournal
from paceline.core.memory.process_lock import InterProcessLock
from paceline.system import segment
from tests.support.locked_counter import _COUNT, TIMES, count_up
from tests.support.paths import ROOT


@pytest.fixture
def fd() -> Iterator[int]:
    made = segment.create("test", 8 * (JOURNAL_WORDS + 64))
    yield made
    os.close(made)


@pytest.mark.slow
def test_lock_excludes_threads(fd: int) -> None:
    memory = segment.attach(fd)
    threads = [threading.Thread(target=count_up, args=(memory, InterProcessLock(fd))) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert _COUNT.unpack_from(memory, 0) == (3 * TIMES,)


CHILD = """
import os, signal, sys
from paceline.system import segment
from paceline.core.memory.process_lock import InterProcessLock
from tests.support.locked_counter import count_up

fd, answers, what = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
lock = InterProcessLock(fd)
if what == "counts":
    count_up(segment.attach(fd), lock)
else:
    lock.__enter__()
    os.write(answers, b"held")
    if what == "holds":
        signal.pause()
    os._exit(0)
"""


def start_child(fd: int, answers: int, what: str) -> subprocess.Popen[bytes]:
    """A process that makes a lock of its own over the same file."""
    return subprocess.Popen(
        [sys.executable, "-c", CHILD, str(fd), str(answers), what],
        pass_fds=(fd, answers),
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


@pytest.mark.slow
def test_lock_excludes_processes(fd: int, pipe: tuple[int, int]) -> None:
    children = [start_child(fd, pipe[1], "counts") for _ in range(2)]
    memory = segment.attach(fd)
    count_up(memory, InterProcessLock(fd))
    assert [child.wait(30) for child in children] == [0, 0]
    assert _COUNT.unpack_from(memory, 0) == (3 * TIMES,)


def is_free(fd: int) -> bool:
    """Whether a lock could be taken now; asked of the kernel, without waiting."""
    import fcntl

    own = os.open(f"/proc/self/fd/{fd}", os.O_RDWR)
    try:
        asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
        answer = fcntl.fcntl(own, fcntl.F_OFD_GETLK, asked)
        return bool(struct.unpack("hhqqi4x", answer)[0] == fcntl.F_UNLCK)
    finally:
        os.close(own)


def test_lock_is_released_when_holder_is_killed(fd: int, pipe: tuple[int, int]) -> None:
    child = start_child(fd, pipe[1], "holds")
    assert os.read(pipe[0], 4) == b"held"
    assert not is_free(fd)
    taken = threading.Event()

    def take() -> None:
        with InterProcessLock(fd):
            taken.set()

    waiting = threading.Thread(target=take, daemon=True)
    waiting.start()
    child.kill()
    assert child.wait(30) == -signal.SIGKILL
    assert taken.wait(30)
    waiting.join()
    assert is_free(fd)


def test_lock_is_released_when_holder_exits(fd: int, pipe: tuple[int, int]) -> None:
    child = start_child(fd, pipe[1], "ends")
    assert os.read(pipe[0], 4) == b"held"
    assert child.wait(30) == 0
    with InterProcessLock(fd):
        assert not is_free(fd)
    assert is_free(fd)


def test_lock_is_released_on_exception(fd: int) -> None:
    lock = InterProcessLock(fd)
    with pytest.raises(ValueError, match="inside"), lock:
        raise ValueError("inside")
    assert is_free(fd)


def test_lock_outlives_original_descriptor(fd: int) -> None:
    copy = os.dup(fd)
    lock = InterProcessLock(copy)
    with lock:
        os.close(copy)
        assert not is_free(fd)


def test_locks_on_different_files_are_independent(fd: int) -> None:
    other = segment.create("test", 4096)
    with InterProcessLock(fd), InterProcessLock(other):
        assert not is_free(fd)
        assert not is_free(other)
    os.close(other)


def test_next_holder_rolls_back_killed_holders_writes(fd: int) -> None:
    memory = memoryview(segment.attach(fd)).cast("Q")

    def lock() -> tuple[InterProcessLock, UndoJournal]:
        journal = UndoJournal(memory[64:])
        journal.register_segment(0, memory[:64])
        return InterProcessLock(fd, journal), journal

    holder, journal = lock()
    cells = journal.journaled_view(0, 0, 64)
    with holder:
        cells[5] = 1
    holder.__enter__()
    cells[5], cells[6] = 2, 3
    other, _ = lock()
    other.try_recover()  # the holder is alive
    assert (memory[5], memory[6]) == (2, 3)
    holder._file_mutex.release()  # the kernel does so when it dies
    other.try_recover()
    assert (memory[5], memory[6]) == (1, 0)
    assert is_free(fd)


def test_exception_rolls_back_writes(fd: int) -> None:
    memory = memoryview(segment.attach(fd)).cast("Q")
    journal = UndoJournal(memory[64:])
    journal.register_segment(0, memory[:64])
    cells, lock = journal.journaled_view(0, 0, 64), InterProcessLock(fd, journal)

    def fail() -> None:
        with lock:
            cells[5] = 1
            raise ValueError("inside")

    with pytest.raises(ValueError, match="inside"):
        fail()
    assert memory[5] == 0
