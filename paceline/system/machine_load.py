"""Measures how busy this machine's cores are, and counts its GPUs. Does not import torch."""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from paceline.system.machine_limits import usable_cores
from paceline.system.process_stats import activity


@dataclass(frozen=True)
class Usage:
    """CPU time in seconds. ``busy_s`` and ``idle_s`` are sums over all cores since the machine started. ``ours_s`` is
    the CPU time of this process and of all processes that it has started."""

    at_s: float
    busy_s: float
    idle_s: float
    ours_s: float

    @classmethod
    def now(cls) -> Usage:
        cpu = psutil.cpu_times()  # cpu[8:], the time of virtual machines, is also included in cpu[:2]
        idle_s = cpu.idle + cpu.iowait
        return cls(time.monotonic(), sum(cpu[:8]) - idle_s, idle_s, activity(Path("/proc"), os.getpid()).cpu_s)


def idle_cores(before: Usage, after: Usage) -> float:
    """Returns how many of the cores that this process may use were idle on average between two measurements."""
    seconds = max(after.at_s - before.at_s, 1e-9)
    free = usable_cores() - (after.ours_s - before.ours_s) / seconds
    return max(min((after.idle_s - before.idle_s) / seconds, free), 0.0)


def used_by_others(before: Usage, after: Usage) -> float:
    """Returns how many cores other programs used on average between two measurements. Returns 0 if this was too little
    to slow down training: below 10 % of the cores, or not more than the idle cores."""
    seconds = max(after.at_s - before.at_s, 1e-9)
    others = (after.busy_s - before.busy_s - (after.ours_s - before.ours_s)) / seconds
    idle = (after.idle_s - before.idle_s) / seconds
    return others if others > 0.1 * usable_cores() and others > idle else 0.0


def count_gpus() -> int:
    """Returns how many GPUs this machine has, or at most as many as CUDA_VISIBLE_DEVICES names."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    count = len(list(Path("/proc/driver/nvidia/gpus").glob("*")))
    for node in Path("/sys/class/kfd/kfd/topology/nodes").glob("*/properties"):  # lists AMD GPUs, and also CPUs
        with suppress(OSError):
            count += re.search(r"^simd_count [1-9]", node.read_text(), re.MULTILINE) is not None
    return count if visible is None else min(count, len(list(filter(None, visible.split(",")))))
