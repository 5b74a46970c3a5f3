"""Maps shared memory copy-on-write: this process sees other processes' writes, but they do not see its writes.

The kernel copies a page when the process first writes to it (mmap(2), MAP_PRIVATE). Such a *written* page no longer
shows changes of the shared memory, until it is dropped. ``/proc/self/pagemap`` tells which pages are written.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable
from functools import cache
from typing import TypeAlias

import numpy as np

from paceline.system import segment
from paceline.system.system_calls import check, libc

Span: TypeAlias = tuple[int, int]  # a range of bytes [start, stop)
_PAGE = mmap.PAGESIZE
# The three highest bits of a pagemap entry mean: present, swapped, file-backed (Linux's admin-guide/mm/pagemap).
_PRESENT, _SWAPPED, _FLAGS_FROM = 0b100, 0b010, 61


class PrivatePages:
    """A copy-on-write mapping, ``memory``, of the byte range ``span`` of the shared memory ``fd``. Raises OSError.

    The methods' byte ranges are relative to the start of ``memory``, and are widened to whole pages.
    """

    def __init__(self, fd: int, span: Span) -> None:
        first = span[0] // segment.HUGE_PAGE * segment.HUGE_PAGE
        self._whole = segment.map_aligned(fd, -(-(span[1] - first) // _PAGE) * _PAGE, first, mmap.MAP_PRIVATE)
        self.memory = self._whole[span[0] - first : span[1] - first]
        self._address = segment.address(self.memory)
        self._written: list[Span] = []
        self._faults = -1  # the process's page fault count when the written pages were last looked up

    def written(self) -> list[Span]:
        """Returns the byte ranges of the pages that this process has written to. Takes a microsecond if the process has
        had no page fault since the last call."""
        import resource  # imported late, since Windows does not have it

        usage = resource.getrusage(resource.RUSAGE_SELF)
        if (faults := usage.ru_minflt + usage.ru_majflt) != self._faults:
            self._faults, self._written = faults, self._find_written()
        return self._written

    def _find_written(self) -> list[Span]:
        start, stop = self._pages((0, len(self.memory)))
        fd = os.open("/proc/self/pagemap", os.O_RDONLY)
        try:
            entries = os.pread(fd, (stop - start) // _PAGE * 8, start // _PAGE * 8)
        finally:
            os.close(fd)
        flags = np.frombuffer(entries, np.uint64) >> np.uint64(_FLAGS_FROM)
        is_written = (flags == _PRESENT) | (flags == _SWAPPED)
        if not is_written.any():
            return []
        edges = np.flatnonzero(np.diff(is_written, prepend=False, append=False)) * _PAGE + (start - self._address)
        return [(first, end) for first, end in edges.clip(0, len(self.memory)).reshape(-1, 2).tolist()]

    def detach(self) -> None:
        """Makes a private copy of every page, so that later changes of the shared memory are no longer visible here."""
        start = self._pages((0, 1))[0] - segment.address(self._whole)
        firsts = np.frombuffer(self._whole, np.uint8)[start::_PAGE]
        firsts |= 0

    def drop(self, spans: Iterable[Span]) -> None:
        """Discards this process's writes to these pages, so that they show the shared memory's contents again."""
        for span in spans:
            start, stop = self._pages(span)
            check(libc().madvise(start, stop - start, mmap.MADV_DONTNEED))
            self._faults = -1

    def without(self, spans: Iterable[Span], kept: Iterable[Span]) -> list[Span]:
        """Returns the byte ranges ``spans`` minus all pages that overlap a range in ``kept``. Both must be sorted."""
        left = list(spans)
        for span in kept:
            first, end = (address - self._address for address in self._pages(span))
            parts = (
                ((start, min(stop, first)) for start, stop in left),
                ((max(start, end), stop) for start, stop in left),
            )
            left = sorted(part for some in parts for part in some if part[0] < part[1])
        return left

    def _pages(self, span: Span) -> Span:
        """Returns the start and end address of ``span``, rounded outward to page boundaries."""
        return (self._address + span[0]) // _PAGE * _PAGE, -(-(self._address + span[1]) // _PAGE) * _PAGE


@cache
def are_possible() -> bool:
    """True if copy-on-write mappings show other processes' writes on this system, and written pages can be detected.
    Sandboxes with their own kernel may lack either feature."""
    size = 2 * _PAGE
    fd = segment.create("a trial", segment.HUGE_PAGE)
    try:
        if _takes_huge_pages_for_written(fd):
            return False
        pages = PrivatePages(fd, (0, size))
        pages.memory[_PAGE] = pages.memory[0] + 1
        os.pwrite(fd, bytes([7]) * size, 0)
        is_found = pages.written() == [(_PAGE, size)] and (pages.memory[0], pages.memory[_PAGE]) == (7, 1)
        pages.memory[0] = 2
        is_counted = pages.written() == [(0, size)]
        pages.drop([(0, size)])
        return is_found and is_counted and pages.memory[_PAGE] == 7 and not pages.written()
    except (OSError, ValueError):
        return False
    finally:
        os.close(fd)


def _takes_huge_pages_for_written(fd: int) -> bool:
    """True if pagemap reports a shared huge page as written, as Linux did before commit 3f9f022e (July 2024)."""
    segment.enlarge(segment.attach(fd), [(0, segment.HUGE_PAGE)])
    pages = PrivatePages(fd, (0, segment.HUGE_PAGE))
    return pages.memory[0] == 0 and bool(pages.written())  # the read maps the page
