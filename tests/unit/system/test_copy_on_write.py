"""A private mapping follows the shared memory, except in the pages that this process has written to."""

from __future__ import annotations

import mmap
import os
import random

import numpy as np
import pytest

from paceline.system import segment
from paceline.system.copy_on_write import CopyOnWriteMapping, is_supported

pytestmark = pytest.mark.skipif(not is_supported(), reason="this kernel does not tell which pages are written")
PAGE, PAGES = mmap.PAGESIZE, 12


@pytest.mark.parametrize("seed", range(5))
def test_written_pages_are_detected_and_kept_until_dropped(seed: int) -> None:
    luck, start = random.Random(seed), segment.HUGE_PAGE_BYTES * (seed % 2) + 3 * PAGE
    fd = segment.create("test", start + PAGES * PAGE)
    pages, shared = CopyOnWriteMapping(fd, (start, start + PAGES * PAGE)), segment.attach(fd)[start:]
    os.close(fd)
    own: dict[int, int] = {}  # written page -> its value
    for value in range(1, 100):
        page, chosen = luck.randrange(PAGES), luck.random()
        if chosen < 0.4:
            shared[page * PAGE + 5] = value
        elif chosen < 0.7:
            pages.memory[page * PAGE + 5] = own[page] = value
        elif chosen < 0.97:
            pages.discard_writes([(page * PAGE + 7, page * PAGE + 8)])
            own.pop(page, None)
        else:
            pages.make_all_pages_private()
            own = {one: shared[one * PAGE + 5] for one in range(PAGES)} | own
        assert [one // PAGE for span in pages.dirty_ranges() for one in range(*span, PAGE)] == sorted(own)
        assert list(pages.memory[5::PAGE]) == [own.get(one, shared[one * PAGE + 5]) for one in range(PAGES)]


def test_kept_bytes_keep_whole_pages() -> None:
    fd = segment.create("test", PAGES * PAGE)
    pages = CopyOnWriteMapping(fd, (0, PAGES * PAGE))
    os.close(fd)
    kept = [(PAGE + 1, 2 * PAGE + 1), (6 * PAGE, 7 * PAGE)]
    assert pages.ranges_minus_excluded_pages([(0, 4 * PAGE), (6 * PAGE, 8 * PAGE)], kept) == [
        (0, PAGE),
        (3 * PAGE, 4 * PAGE),
        (7 * PAGE, 8 * PAGE),
    ]


def test_kernel_misreporting_huge_pages_is_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Imitates Linux before July 2024, whose pagemap lacks the flag "file-backed" for huge pages."""
    pread, file_backed = os.pread, np.uint64(1 << 61)

    def old_pagemap(fd: int, size: int, offset: int) -> bytes:
        entries = np.frombuffer(pread(fd, size, offset), np.uint64)
        is_huge = len(entries) == segment.HUGE_PAGE_BYTES // PAGE
        return (entries & ~file_backed if is_huge else entries).tobytes()

    monkeypatch.setattr(os, "pread", old_pagemap)
    assert not is_supported.__wrapped__()
