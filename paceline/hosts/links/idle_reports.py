"""Reports to the coordinator for how long a remote worker has been idle, so that the launcher finds a hanging worker.

Only the worker's host can tell whether the process computes. A stopped process reports nothing, and its link times out.
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from paceline.hosts.links.worker_link import ProxyChannel
from paceline.network.link import Link, LinkEnded
from paceline.protocol.hosts.remote_messages import IdleReport
from paceline.system.process_stats import Activity, activity

_LOOK_S = 1.0
_PROC = Path("/proc")


class IdleTime:
    """Measures for how long a process and its children have been idle. The link's own threads do not count as work."""

    def __init__(self, now_s: float, seen: Activity) -> None:
        self._since_s = self._looked_s = now_s
        self._seen = seen

    def update(self, now_s: float, seen: Activity, *, is_excused: bool) -> float:
        """Returns how long the process has been idle. ``is_excused``: it waits for the coordinator, which does not
        count as idle."""
        if is_excused or seen.was_active_since(self._seen, now_s - self._looked_s):
            self._since_s = now_s
        self._looked_s, self._seen = now_s, seen
        return now_s - self._since_s


def tell_idle_time(link: Link, line: ProxyChannel) -> None:
    """Starts a thread that reports the idle time until the link ends."""
    threading.Thread(target=_watch, args=(link, line), name="paceline-idle", daemon=True).start()


def _watch(link: Link, line: ProxyChannel) -> None:
    idle = IdleTime(time.monotonic(), activity(_PROC, os.getpid()))
    pause = threading.Event()
    with suppress(LinkEnded):
        while not (pause.wait(_LOOK_S) or line.is_over or link.ended):
            idle_s = idle.update(time.monotonic(), activity(_PROC, os.getpid()), is_excused=line.asks)
            if idle_s >= _LOOK_S:
                link.send(IdleReport(idle_s))
