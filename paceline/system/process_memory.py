"""Measures the memory of a worker's processes, and returns unused memory to the kernel."""

from __future__ import annotations

import ctypes
import mmap
import os
import re
from collections.abc import Sequence
from pathlib import Path

from paceline.system.process_stats import descendant_pids
from paceline.system.segment import HUGE_PAGE_BYTES
from paceline.system.system_calls import libc


def read_memory_stats(process: int | str = "self", file: str = "status") -> dict[str, int]:
    """Returns a process's memory in bytes, by the names in /proc/PID/status: RssAnon, RssFile, RssShmem, and the peak
    VmHWM. Empty if the process has ended."""
    try:
        lines = Path(f"/proc/{process}/{file}").read_text().splitlines()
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
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def discard_huge_pages(address: int, size_bytes: int) -> int:
    """Frees the whole huge pages within this range of private memory, whose values are lost. Returns their bytes."""
    start = -(-address // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    size = (address + size_bytes - start) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
    return size if size > 0 and libc().madvise(start, size, mmap.MADV_DONTNEED) == 0 else 0


def count_page_faults() -> int:
    import resource  # imported late, since Windows does not have it

    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt


def private_file_mappings() -> list[tuple[range, str]]:
    """Returns the addresses and the path of each file that this process has mapped copy-on-write."""
    maps = Path("/proc/self/maps").read_text(errors="surrogateescape")
    found = re.findall(r"^(\w+)-(\w+) rw-p \w+ \S+ \d+ +(/.*)$", maps, re.MULTILINE)
    return [(range(int(start, 16), int(stop, 16)), path) for start, stop, path in found]
