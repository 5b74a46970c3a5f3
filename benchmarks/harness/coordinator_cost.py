"""What the coordinator's processes cost for each host, and the number of hosts at which they become the limit."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from statistics import linear_regression

from benchmarks.harness.rounds import Spread

_LIMIT_CORES = (2, 16)


@dataclass(frozen=True)
class CoordinatorCost:
    """The launcher, its forkserver and all proxies, without the workers on the coordinator's host.

    ``step_ms``: CPU time of a step, for each host. It leaves out ``idle_ms_per_s``, the CPU time for each host that
    passes without steps, too: ``--stretch`` would multiply that. ``memory_mb``: proportional set size of them all.
    """

    step_ms: Spread
    idle_ms_per_s: float
    memory_mb: float

    def describe(self, num_hosts: int) -> str:
        step = self.step_ms
        return (
            f"coordinator, for each host: {step.median:.2f} ms of CPU a step ({step.min:.2f}..{step.max:.2f}), "
            f"{self.idle_ms_per_s:.1f} ms a second while idle, {self.memory_mb / num_hosts:.0f} MB "
            f"({self.memory_mb:.0f} MB in all)"
        )


def cpu_time_s(pids: Iterable[int]) -> float:
    """Returns the CPU time of these processes so far, by their CPU clocks: /proc counts only in ticks of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the clock of clock_getcpuclockid(3)


def describe_limit(cost_by_hosts: Mapping[int, CoordinatorCost], step_ms: float) -> str:
    """Extrapolates from two or more numbers of hosts to where the coordinator's CPU time fills a step of ``step_ms``.

    Each proxy reads the state of all workers, so its time grows with the hosts: h hosts take h (a + b h) in all.
    """
    hosts = list(cost_by_hosts)
    growth, fixed = linear_regression(hosts, [cost.step_ms.median for cost in cost_by_hosts.values()])
    host_mb, fixed_mb = linear_regression(hosts, [cost.memory_mb for cost in cost_by_hosts.values()])
    limits = []
    for cores in _LIMIT_CORES:
        budget_ms = cores * step_ms
        limit = 2 * budget_ms / (fixed + math.sqrt(fixed**2 + 4 * max(growth, 0) * budget_ms))
        limits.append(f"{cores} cores at {limit:.0f} hosts")
    return (
        f"the coordinator of h hosts takes h ({fixed:.2f} + {growth:.4f} h) ms a step and {fixed_mb:.0f} + "
        f"{host_mb:.0f} h MB; a step of {step_ms:.0f} ms fills {', '.join(limits)}"
    )
