"""Measures the memory of a worker's processes, and returns unused memory to the kernel."""

from __future__ import annotations

import mmap
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from paceline.system.operating_system import IS_LINUX
from paceline.system.process_stats import descendant_pids
from paceline.system.segment import HUGE_PAGE_BYTES
from paceline.system.system_calls import libc

if sys.platform != "win32":
    import resource


def read_memory_stats(process: int | str = "self", file: str = "status") -> dict[str, int]:
    """Returns a process's memory in bytes, by the names in /proc/PID/status: RssAnon, RssFile, RssShmem, and the peak
    VmHWM. Empty if the process has ended."""
    try:
        lines = Path(f"/proc/{process}/{file}").read_text(encoding="utf-8").splitlines()
    except OSError:
        return {}
    return {words[0][:-1]: int(words[1]) * 1024 for line in lines if (words := line.split())[2:] == ["kB"]}


def peak_bytes_per_process(stages: Sequence[int]) -> list[int]:
    """Returns the peak memory in bytes of this worker and of each stage, without mapped files such as libraries. Shared
    memory counts in each process that has used the memory."""
    measured = [read_memory_stats(), *(read_memory_stats(stage) for stage in stages)]
    # gVisor reports only the current size.
    return [stats.get("VmHWM", stats.get("VmRSS", 0)) - stats.get("RssFile", 0) for stats in measured if stats]


def descendants_peak_bytes() -> int:
    """Returns the peak memory in bytes of all processes that this process has started, without mapped files. Memory
    that several processes share counts once."""
    total = 0
    for process in descendant_pids(os.getpid()):
        # Pss_* splits shared pages among processes.
        stats = read_memory_stats(process)
        shared = read_memory_stats(process, "smaps_rollup")
        if stats and shared:
            total += shared["Pss_Anon"] + shared["Pss_Shmem"] + max(stats["VmHWM"] - stats["VmRSS"], 0)
    return total


def return_freed_memory_to_os() -> None:
    """Returns freed memory to the kernel. Does nothing without glibc."""
    trim = getattr(libc(), "malloc_trim", None)
    if trim is not None:
        trim(0)


def discard_huge_pages(address: int, size_bytes: int) -> int:
    """Frees the whole huge pages within this range of private memory, whose values are lost. Returns their bytes."""
    start = -(-address // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    size = (address + size_bytes - start) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
    return size if IS_LINUX and size > 0 and libc().madvise(start, size, mmap.MADV_DONTNEED) == 0 else 0


def discard_shared_pages(address: int, size_bytes: int, page_bytes: int = HUGE_PAGE_BYTES) -> None:
    """Frees the whole pages within a range of shared memory for all processes, if the kernel can."""
    start = -(-address // page_bytes) * page_bytes
    stop = (address + size_bytes) // page_bytes * page_bytes
    if IS_LINUX and start < stop:
        libc().madvise(start, stop - start, mmap.MADV_REMOVE)


def drop_mapped_pages(mapping: mmap.mmap) -> None:
    """Removes the pages of a read-only mapping from this process's resident memory. They stay readable."""
    if sys.platform != "win32":
        mapping.madvise(mmap.MADV_DONTNEED)


def disable_read_ahead(mapping: mmap.mmap, start: int = 0) -> None:
    if sys.platform != "win32":
        mapping.madvise(mmap.MADV_RANDOM, start // mmap.PAGESIZE * mmap.PAGESIZE)


def count_page_faults() -> int:
    if IS_LINUX:
        usage = resource.getrusage(resource.RUSAGE_SELF)
        return usage.ru_minflt + usage.ru_majflt
    return 0


def writable_address_ranges() -> list[range]:
    """Returns the addresses of this process's writable memory; none if the system does not tell."""
    lines = [line.split() for line in _read_own_mappings().splitlines()]
    return [range(*(int(bound, 16) for bound in line[0].split("-"))) for line in lines if "w" in line[1]]


def mapped_file_paths() -> list[str]:
    """Returns the files that this process has mapped; none if the system does not tell."""
    return re.findall(r" (/.*)", _read_own_mappings())


def _read_own_mappings() -> str:
    with suppress(OSError):
        return Path("/proc/self/maps").read_text(encoding="utf-8", errors="surrogateescape")
    return ""


def private_file_mappings() -> list[tuple[range, str]]:
    """Returns the addresses and the path of each file that this process has mapped copy-on-write."""
    maps = _read_own_mappings()
    found = re.findall(r"^(\w+)-(\w+) rw-p \w+ \S+ \d+ +(/.*)$", maps, re.MULTILINE)
    return [(range(int(start, 16), int(stop, 16)), path) for start, stop, path in found]
