"""Reads from /proc how much a process and its child processes have computed, read and written."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

_LEAST_CORE, _LEAST_BYTES_S = 0.02, 1e5  # CPU cores and bytes/s; a process that uses less is idle


@dataclass(frozen=True)
class Activity:
    """CPU time and I/O (files, pipes, disks) of a process and its descendants. ``children``: the descendants' names."""

    cpu_s: float
    size_bytes: int
    children: tuple[str, ...]

    def was_active_since(self, before: Activity, span_s: float) -> bool:
        """True if the processes were not idle in the ``span_s`` seconds since the measurement ``before``."""
        size_bytes = self.size_bytes - before.size_bytes
        return self.cpu_s - before.cpu_s > _LEAST_CORE * span_s or size_bytes > _LEAST_BYTES_S * span_s


def state(proc: Path, pid: int) -> str:
    """Returns a process's state: R (computes), S or D (sleeps), T (stopped), or "" if it is gone."""
    return (_stat(proc / str(pid)) or ("", [""]))[1][0]


def handles(pid: int, number: int) -> bool:
    """True if the process has a handler for this signal."""
    try:
        caught = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
    except (OSError, IndexError):
        return False
    return bool(int(caught, 16) >> (number - 1) & 1)


def stopped_child(proc: Path, pid: int) -> str:
    """Returns the name of a child process, at any depth, that is stopped by a signal, or ""."""
    below = filter(None, map(_stat, islice(_tree(proc, pid), 1, None)))
    return next((name for name, rest in below if rest[0] == "T"), "")


def descendants(pid: int) -> list[int]:
    return [int(directory.name) for directory in islice(_tree(Path("/proc"), pid), 1, None)]


def activity(proc: Path, pid: int) -> Activity:
    """Measures the process and its descendants. ``proc``: /proc, or a copy for tests."""
    ticks = size_bytes = 0
    names = []
    for directory in _tree(proc, pid):
        if found := _stat(directory):
            names.append(found[0])
            ticks += sum(map(int, found[1][11:15]))  # CPU time, also of ended child processes
            size_bytes += _bytes(directory)
    return Activity(ticks / os.sysconf("SC_CLK_TCK"), size_bytes, tuple(names[1:]))


def _tree(proc: Path, pid: int) -> Iterator[Path]:
    """Yields the /proc folders of a process and of its descendants."""
    yield proc / str(pid)
    tasks = proc / str(pid) / "task"
    try:
        threads = os.listdir(tasks)
    except OSError:  # the process has ended
        return
    for thread in threads:
        with suppress(OSError):
            for child in (tasks / thread / "children").read_text().split():
                yield from _tree(proc, int(child))


def _stat(directory: Path) -> tuple[str, list[str]] | None:
    """Returns the program's name from /proc/PID/stat, and the fields after the name, from the process state on."""
    try:
        name, _, rest = (directory / "stat").read_text().partition("(")[2].rpartition(")")
    except OSError:
        return None
    return name, rest.split()


def _bytes(directory: Path) -> int:
    """Returns how many bytes a process has read and written; 0 if /proc does not show that, as for other users."""
    try:
        told = dict(line.split(": ") for line in (directory / "io").read_text().splitlines())
    except OSError:
        return 0
    return sum(int(told.get(name, 0)) for name in ("rchar", "wchar", "read_bytes"))
