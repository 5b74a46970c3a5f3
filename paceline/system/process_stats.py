"""Reads how much a process and its child processes have computed, read and written: from /proc, or through psutil."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from paceline.system.operating_system import IS_LINUX

PROC = Path("/proc")
SYSFS = Path("/sys")

# a process counts as idle below these rates, in CPU cores and in bytes/s
_MIN_ACTIVE_CORES = 0.02
_MIN_ACTIVE_BYTES_PER_S = 1e5


@dataclass(frozen=True)
class ProcessActivity:
    """CPU time and I/O (files, pipes, disks) of a process and its descendants. ``child_names``: the descendants'
    names."""

    cpu_s: float
    io_bytes: int
    child_names: tuple[str, ...]

    def was_active_since(self, before: ProcessActivity, interval_s: float) -> bool:
        """True if the processes were not idle in the ``interval_s`` seconds since the measurement ``before``."""
        io_bytes = self.io_bytes - before.io_bytes
        return (
            self.cpu_s - before.cpu_s > _MIN_ACTIVE_CORES * interval_s
            or io_bytes > _MIN_ACTIVE_BYTES_PER_S * interval_s
        )


class TimeBudget:
    """A time limit for a process or thread. Its waits for a core do not count, so a busy machine does the same work."""

    def __init__(self, timeout_s: float, task_id: int) -> None:
        self._deadline_s = time.monotonic() + timeout_s
        self._statistics = Path(f"/proc/{task_id}/schedstat")

    @property
    def remaining_s(self) -> float:
        waited_s = 0.0
        with suppress(OSError, IndexError):
            waited_s = int(self._statistics.read_text(encoding="utf-8").split()[1]) / 1e9
        return max(self._deadline_s + waited_s - time.monotonic(), 0.0)


def process_start_time_ns() -> int:
    """Returns when this process started, on the clock of ``time.time_ns``, rounded up to a clock tick."""
    if not IS_LINUX:
        import psutil  # imported here, because the import is slow

        return int(psutil.Process().create_time() * 1e9)
    stat = _read_proc_stat(Path("/proc/self"))
    assert stat is not None
    boot_ns = time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    return boot_ns + (int(stat[1][19]) + 1) * 10**9 // os.sysconf("SC_CLK_TCK")


def process_state(proc: Path, pid: int) -> str:
    """Returns a process's state: R (computes), S or D (sleeps), T (stopped), or "" if it is gone."""
    if not IS_LINUX:
        return "T" if _is_stopped(pid) else "S"  # so only its CPU time tells whether it computes
    return (_read_proc_stat(proc / str(pid)) or ("", [""]))[1][0]


def _is_stopped(pid: int) -> bool:
    import psutil

    with suppress(psutil.Error, OSError):  # it has ended
        return hasattr(signal, "SIGSTOP") and psutil.Process(pid).status() == psutil.STATUS_STOPPED
    return False


def stopped_child_name(proc: Path, pid: int) -> str:
    """Returns the name of a child process, at any depth, that is stopped by a signal, or ""."""
    child_stats = filter(None, map(_read_proc_stat, islice(_walk_process_tree(proc, pid), 1, None)))
    return next((name for name, rest in child_stats if rest[0] == "T"), "")


def descendant_pids(pid: int) -> list[int]:
    return [int(directory.name) for directory in islice(_walk_process_tree(Path("/proc"), pid), 1, None)]


def measure_activity(proc: Path, pid: int) -> ProcessActivity:
    """Measures the process and its descendants. ``proc``: /proc, or a copy for tests."""
    if not IS_LINUX:
        return _measure_with_psutil(pid)
    ticks = 0
    io_bytes = 0
    names = []
    for directory in _walk_process_tree(proc, pid):
        if stat := _read_proc_stat(directory):
            names.append(stat[0])
            ticks += sum(map(int, stat[1][11:15]))  # CPU time, including that of ended child processes
            io_bytes += _read_io_bytes(directory)
    return ProcessActivity(ticks / os.sysconf("SC_CLK_TCK"), io_bytes, tuple(names[1:]))


def _measure_with_psutil(pid: int) -> ProcessActivity:
    import psutil

    cpu_s = 0.0
    io_bytes = 0
    names = []
    with suppress(psutil.Error, OSError):
        root = psutil.Process(pid)
        for process in (root, *root.children(recursive=True)):
            with suppress(psutil.Error, OSError):  # it has just ended
                # psutil omits the CPU time of ended children on macOS and Windows. os.times has it on macOS.
                cpu_s += sum((os.times() if process.pid == os.getpid() else process.cpu_times())[:4])
                if hasattr(process, "io_counters"):  # not on macOS
                    io_bytes += sum(process.io_counters()[2:4])
                names += [process.name()] * (process is not root)
    return ProcessActivity(cpu_s, io_bytes, tuple(names))


def _walk_process_tree(proc: Path, pid: int) -> Iterator[Path]:
    """Yields the /proc directories of a process and of its descendants."""
    yield proc / str(pid)
    tasks = proc / str(pid) / "task"
    try:
        threads = os.listdir(tasks)
    except OSError:  # the process has ended
        return
    for thread in threads:
        with suppress(OSError):
            for child in (tasks / thread / "children").read_text(encoding="utf-8").split():
                yield from _walk_process_tree(proc, int(child))


def _read_proc_stat(directory: Path) -> tuple[str, list[str]] | None:
    """Returns the program's name from /proc/PID/stat, and the fields after the name, from the process state on."""
    try:
        name, _, rest = (directory / "stat").read_text(encoding="utf-8").partition("(")[2].rpartition(")")
    except OSError:
        return None
    return name, rest.split()


def _read_io_bytes(directory: Path) -> int:
    """Returns how many bytes a process has read and written; 0 if /proc hides this, as for other users' processes."""
    try:
        counters = dict(line.split(": ") for line in (directory / "io").read_text(encoding="utf-8").splitlines())
    except OSError:
        return 0
    return sum(int(counters.get(name, 0)) for name in ("rchar", "wchar", "read_bytes"))
