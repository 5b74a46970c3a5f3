"""Chooses the cores to measure on, and reads how busy they are."""

from __future__ import annotations

import os
from pathlib import Path

NUM_CORES = 2
QUIET = 0.05  # with more than this share of the cores used by others, the figures come with a warning


def cores_apart() -> list[int]:
    """The first cores this process may run on; the hardware threads of one core count as one if there are enough."""
    allowed = sorted(os.sched_getaffinity(0))
    first = {_siblings(cpu): cpu for cpu in reversed(allowed)}
    apart = sorted(first.values())
    return (apart if len(apart) >= NUM_CORES else allowed)[:NUM_CORES]


def worked_s(cores: list[int]) -> float:
    """Seconds these cores have worked so far, for anyone: user, nice, system, interrupts, and stolen by a host."""
    ticks = 0
    for line in Path("/proc/stat").read_text().splitlines():
        name, *numbers = line.split()
        if name in {f"cpu{core}" for core in cores}:
            user, nice, system, _idle, _iowait, *rest = map(int, numbers[:8])
            ticks += user + nice + system + sum(rest)
    return ticks / os.sysconf("SC_CLK_TCK")


def _siblings(cpu: int) -> str:
    try:
        return Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text()
    except OSError:
        return str(cpu)
