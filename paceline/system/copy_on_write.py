"""Maps shared memory copy-on-write: this process sees other processes' writes, but they do not see its writes.

The kernel copies a page when the process first writes to it (mmap(2), MAP_PRIVATE). Such a *dirty* page no longer
shows changes of the shared memory, until it is dropped. ``/proc/self/pagemap`` tells which pages are dirty.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable
from functools import cache

import numpy as np

from paceline.system import segment
from paceline.system.operating_system import CAN_REMAP_MEMORY
from paceline.system.process_memory import count_page_faults
from paceline.system.system_calls import check_libc_result, libc

type ByteRange = tuple[int, int]  # a range of bytes [start, stop)
_PAGE_BYTES = mmap.PAGESIZE
# The three highest bits of a pagemap entry mean: present, swapped, file-backed (Linux's admin-guide/mm/pagemap).
_PRESENT = 0b100
_SWAPPED = 0b010
_FLAGS_SHIFT = 61


class CopyOnWriteMapping:
    """Maps the byte range ``span`` of the shared memory ``fd`` copy-on-write, as ``memory``. Raises OSError.

    The methods' byte ranges are relative to the start of ``memory``, and are widened to whole pages.
    """

    def __init__(self, fd: int, span: ByteRange) -> None:
        first = span[0] // segment.HUGE_PAGE_BYTES * segment.HUGE_PAGE_BYTES
        self._aligned_mapping = segment.map_huge_page_aligned(
            fd, -(-(span[1] - first) // _PAGE_BYTES) * _PAGE_BYTES, first, mmap.MAP_PRIVATE
        )
        self.memory = self._aligned_mapping[span[0] - first : span[1] - first]
        self._address = segment.mapped_address(self.memory)
        self._dirty_ranges: list[ByteRange] = []
        self._page_faults_at_last_scan = -1  # the process's page fault count when the written pages were last looked up

    def dirty_ranges(self) -> list[ByteRange]:
        """Returns the byte ranges of the pages that this process has written to. Takes a microsecond if the process has
        had no page fault since the last call."""
        if (faults := count_page_faults()) != self._page_faults_at_last_scan:
            self._dirty_ranges = self._scan_dirty_ranges()
            self._page_faults_at_last_scan = faults
        return self._dirty_ranges

    def _scan_dirty_ranges(self) -> list[ByteRange]:
        size = len(self.memory)
        pages = find_private_pages(*self._page_address_range((0, size)))
        return [(max(start - self._address, 0), min(stop - self._address, size)) for start, stop in pages]

    def make_all_pages_private(self) -> None:
        """Makes a private copy of every page, so that later changes of the shared memory are no longer visible here."""
        start = self._page_address_range((0, 1))[0] - segment.mapped_address(self._aligned_mapping)
        first_bytes = np.frombuffer(self._aligned_mapping, np.uint8)[start::_PAGE_BYTES]
        first_bytes |= 0

    def discard_writes(self, spans: Iterable[ByteRange]) -> None:
        """Discards this process's writes to these pages, so that they show the shared memory's contents again."""
        for span in spans:
            start, stop = self._page_address_range(span)
            check_libc_result(libc().madvise(start, stop - start, mmap.MADV_DONTNEED))
            self._page_faults_at_last_scan = -1

    def ranges_minus_excluded_pages(self, spans: Iterable[ByteRange], excluded: Iterable[ByteRange]) -> list[ByteRange]:
        """Returns the byte ranges ``spans`` minus all pages that overlap a range in ``excluded``. Both must be
        sorted."""
        remaining = list(spans)
        for span in excluded:
            first, end = (address - self._address for address in self._page_address_range(span))
            parts = (
                ((start, min(stop, first)) for start, stop in remaining),
                ((max(start, end), stop) for start, stop in remaining),
            )
            remaining = sorted(part for side in parts for part in side if part[0] < part[1])
        return remaining

    def _page_address_range(self, span: ByteRange) -> ByteRange:
        """Returns the start and end address of ``span``, rounded outward to page boundaries."""
        return (self._address + span[0]) // _PAGE_BYTES * _PAGE_BYTES, -(
            -(self._address + span[1]) // _PAGE_BYTES
        ) * _PAGE_BYTES


def find_private_pages(start: int, stop: int) -> list[ByteRange]:
    """Returns the ranges between two page-aligned addresses whose pages exist, and belong to no file."""
    fd = os.open("/proc/self/pagemap", os.O_RDONLY)
    try:
        entries = os.pread(fd, (stop - start) // _PAGE_BYTES * 8, start // _PAGE_BYTES * 8)
    finally:
        os.close(fd)
    flags = np.frombuffer(entries, np.uint64) >> np.uint64(_FLAGS_SHIFT)
    is_written = (flags == _PRESENT) | (flags == _SWAPPED)
    if not is_written.any():
        return []
    edges = np.flatnonzero(np.diff(is_written, prepend=False, append=False)) * _PAGE_BYTES + start
    return [(first, end) for first, end in edges.reshape(-1, 2).tolist()]


@cache
def is_supported() -> bool:
    """True if copy-on-write mappings show other processes' writes on this system, and written pages can be detected.
    Sandboxes with their own kernel may lack either feature."""
    if not CAN_REMAP_MEMORY:
        return False
    size = 2 * _PAGE_BYTES
    fd = segment.create("a trial", segment.HUGE_PAGE_BYTES)
    try:
        if _has_huge_page_pagemap_bug(fd):
            return False
        pages = CopyOnWriteMapping(fd, (0, size))
        pages.memory[_PAGE_BYTES] = pages.memory[0] + 1
        os.pwrite(fd, bytes([7]) * size, 0)
        is_found = pages.dirty_ranges() == [(_PAGE_BYTES, size)] and (pages.memory[0], pages.memory[_PAGE_BYTES]) == (
            7,
            1,
        )
        pages.memory[0] = 2
        is_counted = pages.dirty_ranges() == [(0, size)]
        pages.discard_writes([(0, size)])
        return is_found and is_counted and pages.memory[_PAGE_BYTES] == 7 and not pages.dirty_ranges()
    except (OSError, ValueError):
        return False
    finally:
        os.close(fd)


def _has_huge_page_pagemap_bug(fd: int) -> bool:
    """True if pagemap wrongly reports a shared huge page as written, as Linux did before commit 3f9f022e (July
    2024)."""
    segment.use_huge_pages(segment.attach(fd), [(0, segment.HUGE_PAGE_BYTES)])
    pages = CopyOnWriteMapping(fd, (0, segment.HUGE_PAGE_BYTES))
    return pages.memory[0] == 0 and bool(pages.dirty_ranges())  # reading memory[0] makes the kernel map the page
