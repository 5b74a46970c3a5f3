"""Decides how many threads each worker of a machine gets."""

from __future__ import annotations

import os


def threads_per_worker(requested: int | None, cores: int, workers: int, max_threads: int = 0) -> int:
    """Returns the number of threads for each of a host's workers: ``requested`` if given, else an equal share of
    cores, at most ``max_threads`` (0: no limit)."""
    return requested or max(1, min(cores // workers, max_threads or cores))


def thread_limit(other_limit: int = 0) -> int:
    """Returns the lower of this machine's OMP_NUM_THREADS and another machine's limit; 0 if there is neither."""
    text = os.environ.get("OMP_NUM_THREADS", "")
    return min(filter(None, (max(int(text), 1) if text.isdecimal() else 0, other_limit)), default=0)
