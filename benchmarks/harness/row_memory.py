"""Finds the processes of a run by its TMPDIR, and limits the memory of all its processes by a cgroup (v1)."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

_LOOK_S, _END_S = 0.05, 30.0


def processes_in(directory: Path) -> list[psutil.Process]:
    """Returns the processes whose TMPDIR is ``directory``. Embedding servers are not among a launcher's children."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.pid != os.getpid() and process.environ().get("TMPDIR") == str(directory):
                found.append(process)
    return found


class MemoryCgroup:
    """A new child cgroup while entered. A command after ``exec_prefix`` runs in it, with all its descendants. The limit
    covers shared memory and the pages of files, too; -1 is no limit. Raises OSError if the cgroup cannot be made."""

    def __init__(self, name: str, limit_bytes: int = -1) -> None:
        lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
        own = next((path for _, kinds, path in lines if "memory" in kinds.split(",")), None)
        if own is None:
            raise OSError("the memory controller of cgroup version 1 is not mounted")
        self._group = Path(f"/sys/fs/cgroup/memory{own}", f"paceline-rows-{os.getpid()}-{name}")
        self._group.mkdir()
        (self._group / "memory.limit_in_bytes").write_text(str(limit_bytes))
        self.exec_prefix = "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._group / "cgroup.procs")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        until_s = time.monotonic() + _END_S
        while self._read("cgroup.procs") and time.monotonic() < until_s:  # the supervisor deletes the rows
            time.sleep(_LOOK_S)
        self._group.rmdir()

    @property
    def peak_bytes(self) -> int:
        return int(self._read("memory.max_usage_in_bytes"))

    @property
    def used_bytes(self) -> int:
        """Anonymous and shared memory, each page once. Leaves out the pages of files, which the kernel can drop."""
        sizes = dict(line.split() for line in self._read("memory.stat").splitlines())
        return int(sizes["total_rss"]) + int(sizes["total_shmem"])

    @property
    def kills(self) -> int:
        """How many processes the kernel has killed for lack of memory."""
        return int(self._read("memory.oom_control").rpartition("oom_kill ")[2].split()[0])

    def _read(self, name: str) -> str:
        return (self._group / name).read_text()
