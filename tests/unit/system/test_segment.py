"""Shared memory: reserved when made, refused in words when there is not enough, gone with its last user."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys

import pytest

from paceline.errors import HostError
from paceline.system import segment
from paceline.system.segment import HUGE_PAGE_BYTES, PAGE_BYTES


@pytest.mark.parametrize("size", [0, 1, PAGE_BYTES - 1, PAGE_BYTES, PAGE_BYTES + 1, 3_000_000])
def test_segment_is_zeroed_and_reserved_in_whole_pages(size: int) -> None:
    fd = segment.create("test", size)
    expected = max(PAGE_BYTES, -(-size // PAGE_BYTES) * PAGE_BYTES)
    status = os.fstat(fd)
    assert status.st_size == expected
    assert status.st_blocks * 512 >= expected  # not only promised: the pages are there
    with segment.attach(fd) as memory:
        assert len(memory) == expected
        assert memory[:] == bytes(expected)
    os.close(fd)


def _mappings() -> int:
    with open("/proc/self/maps") as lines:
        return sum("memfd:paceline-large" in line for line in lines)


def test_large_segment_allows_huge_pages_and_unmaps_with_last_view() -> None:
    fd = segment.create("large", 3 * HUGE_PAGE_BYTES)
    memory = segment.attach(fd)
    os.close(fd)
    assert segment.mapped_address(memory) % HUGE_PAGE_BYTES == 0
    assert len(memory) == 3 * HUGE_PAGE_BYTES
    part = memory[5 : 3 * HUGE_PAGE_BYTES : 7]
    del memory
    part[0] = 1
    assert _mappings() == 1
    del part
    assert _mappings() == 0


_WRITES_AS_IT_IS_FREED = """
import gc
from paceline.system import segment

class Holder:
    def __init__(self, memory):
        self.words, self.itself = memory.cast("Q"), self

    def __del__(self):
        self.words[0] = 1
        print("written")

Holder(segment.attach(segment.create("large", 2 * segment.HUGE_PAGE_BYTES)))
gc.collect()
"""


def test_finalizer_can_write_during_garbage_collection() -> None:
    """Workers are in cycles, and what they leave open writes to shared memory as it is closed."""
    ended = subprocess.run([sys.executable, "-c", _WRITES_AS_IT_IS_FREED], capture_output=True, text=True)
    assert (ended.returncode, ended.stdout) == (0, "written\n")


def test_huge_pages_preserve_data_and_use_only_reserved_memory() -> None:
    size = 6 * HUGE_PAGE_BYTES
    place = (HUGE_PAGE_BYTES + PAGE_BYTES, HUGE_PAGE_BYTES + PAGE_BYTES, 3)
    fd = segment.create("large", size, [place], num_workers=1)
    with segment.attach(fd) as memory, segment.attach(fd) as other:
        memory[:HUGE_PAGE_BYTES] = b"a" * HUGE_PAGE_BYTES
        memory[-1] = 7
        before = os.fstat(fd).st_blocks
        segment.use_huge_pages(memory, segment.reserved_ranges(size, [place], 1))
        assert os.fstat(fd).st_blocks == before
        assert other[:HUGE_PAGE_BYTES] == b"a" * HUGE_PAGE_BYTES
        assert other[-1] == 7
        assert other[HUGE_PAGE_BYTES : 2 * HUGE_PAGE_BYTES] == bytes(HUGE_PAGE_BYTES)
    os.close(fd)


def test_attached_views_share_memory_after_fd_close() -> None:
    fd = segment.create("test", PAGE_BYTES)
    with segment.attach(fd) as one, segment.attach(fd) as other:
        os.close(fd)
        one[17] = 5
        assert other[17] == 5


def test_writes_of_killed_process_persist() -> None:
    fd = segment.create("test", PAGE_BYTES)
    code = f"import mmap, os; mmap.mmap({fd}, {PAGE_BYTES})[0] = 9; os.kill(os.getpid(), {int(signal.SIGKILL)})"
    ended = subprocess.run([sys.executable, "-c", code], pass_fds=(fd,))
    with segment.attach(fd) as memory:
        assert (ended.returncode, memory[0]) == (-signal.SIGKILL, 9)
    os.close(fd)


def test_segment_cannot_be_resized() -> None:
    """A segment cut short under others would be a SIGBUS in all of them."""
    fd = segment.create("test", 2 * PAGE_BYTES)
    for size in (PAGE_BYTES, 0, 3 * PAGE_BYTES):
        with pytest.raises(PermissionError):
            os.ftruncate(fd, size)
    os.close(fd)


def test_descriptor_is_not_inheritable() -> None:
    fd = segment.create("test", 1)
    assert not os.get_inheritable(fd)
    os.close(fd)


def test_oversized_segment_error_gives_needed_and_available() -> None:
    with pytest.raises(HostError) as caught:
        segment.create("AdamW over 9 parameters", 2**61)
    what = caught.value.what
    assert what.startswith("AdamW over 9 parameters needs 2,305,843,009,213.7 MB of shared memory; this machine has ")
    assert what.endswith(" MB left")
    assert caught.value.fix


def test_rlimit_error_gives_size_and_leaks_no_fd() -> None:
    """A limit on file sizes stands for any reason that the kernel has to refuse."""
    before = len(os.listdir("/proc/self/fd"))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (PAGE_BYTES, limits[1]))
    try:
        with pytest.raises(HostError) as caught:
            segment.create("test", 5_000_000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    assert caught.value.what.startswith("test needs 5.0 MB of shared memory, which could not be reserved: ")
    assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.parametrize(
    ("stripes", "places", "ranges"),
    [
        ((), 0, [(0, 100)]),
        (((40, 10, 4),), 0, [(0, 40), (80, 100)]),
        (((40, 10, 4),), 2, [(0, 60), (80, 100)]),
        (((40, 10, 6),), 6, [(0, 100)]),
        (((40, 10, 6),), 9, [(0, 100)]),
        (((60, 10, 4), (20, 10, 3)), 1, [(0, 30), (50, 70)]),
    ],
)
def test_unused_worker_slots_are_not_in_use(
    stripes: tuple[tuple[int, int, int], ...], places: int, ranges: list[tuple[int, int]]
) -> None:
    assert segment.reserved_ranges(100, stripes, places) == ranges


def test_worker_slot_is_allocated_when_opened() -> None:
    fd = segment.create("test", 64 * PAGE_BYTES, [(16 * PAGE_BYTES, 8 * PAGE_BYTES, 6)], num_workers=2)
    try:
        assert os.fstat(fd).st_size == 64 * PAGE_BYTES
        assert os.fstat(fd).st_blocks * 512 == 32 * PAGE_BYTES
        segment.reserve_worker_memory(fd, "test", [(16 * PAGE_BYTES, 8 * PAGE_BYTES, 6)], 2)
        assert os.fstat(fd).st_blocks * 512 == 40 * PAGE_BYTES
    finally:
        os.close(fd)
