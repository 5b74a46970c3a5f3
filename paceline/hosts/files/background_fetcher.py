"""Fetches files in a thread, in small batches, so that the script and the averages hardly wait for them."""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress

from paceline.errors import HostError
from paceline.network.files.range_reader import yielding_pause_s

_MIN_PAUSE_S = 0.01  # lets the script take the lock


class BackgroundFetcher:
    """``call_locked(function, default)``: as in ``WorkerFiles``. Hold that lock for ``add``."""

    def __init__(self, call_locked: Callable[[Callable[[], bool], bool], bool]) -> None:
        self._call_locked = call_locked
        self._jobs = deque[Iterator[object]]()
        self._thread_pid = 0  # of the process whose thread runs; a fork has no thread
        self._is_stopped = False

    def add(self, job: Iterator[object]) -> None:
        """``job`` fetches one batch for each item."""
        if self._thread_pid != os.getpid():
            self._thread_pid = os.getpid()
            self._jobs.clear()
            threading.Thread(target=self._run, name="paceline-prefetch", daemon=True).start()
        self._jobs.append(job)

    def stop(self) -> None:
        self._is_stopped = True

    def _run(self) -> None:
        with suppress(HostError):  # the script's own next request reports it
            while self._fetch_batch():
                pass

    def _fetch_batch(self) -> bool:
        start_s = 0.0
        cpu_start_s = time.thread_time()

        def fetch() -> bool:
            nonlocal start_s
            start_s = time.monotonic()
            if self._is_stopped or not self._jobs:
                self._thread_pid = 0
                return False
            if next(self._jobs[0], None) is None:
                self._jobs.popleft()
            return True

        if has_fetched := self._call_locked(fetch, False):
            cpu_s = time.thread_time() - cpu_start_s  # the link is free meanwhile
            link_s = time.monotonic() - start_s - cpu_s  # longer while an average travels
            time.sleep(max(yielding_pause_s(link_s) - cpu_s, _MIN_PAUSE_S))
        return has_fetched
