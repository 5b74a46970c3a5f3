"""Shows the progress of copying files to other hosts: a bar, bytes, speed and remaining time."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Self

_REDRAW_INTERVAL_S = 0.5
_PLAIN_LINE_INTERVAL_S = 10.0
_BAR_COLUMNS = 16


class FileSyncProgress:
    """Context manager that shows the progress of copying files to other hosts: on a terminal as one updating line,
    otherwise by calling ``log``. Clears the terminal's line at the end."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._is_terminal = sys.stderr.isatty()
        self._progress_by_host = dict[str, tuple[int, int]]()
        self.has_temporary_copy = False  # True if a host's home is read-only
        self._sent_bytes = 0
        self._start_time_s = 0.0
        self._last_draw_time_s = 0.0

    def update(self, host: str, done_bytes: int, total_bytes: int) -> None:
        """Records how much of its files a host has received. Thread-safe."""
        if not total_bytes:
            return
        with self._lock:
            now_s = time.monotonic()
            if not self._progress_by_host:
                self._start_time_s = now_s
                self._last_draw_time_s = now_s
            self._progress_by_host[host] = done_bytes, total_bytes
            self._sent_bytes = sum(done for done, _ in self._progress_by_host.values())
            interval_s = _REDRAW_INTERVAL_S if self._is_terminal else _PLAIN_LINE_INTERVAL_S
            if self._sent_bytes and now_s > self._last_draw_time_s + interval_s:
                self._last_draw_time_s = now_s
                self._draw(self._sent_bytes / (now_s - self._start_time_s))

    def _draw(self, bytes_per_s: float) -> None:
        total_bytes = sum(total for _, total in self._progress_by_host.values())
        hosts = sorted(self._progress_by_host)
        numbers = (
            f"{_format_megabytes(self._sent_bytes)} of {_format_megabytes(total_bytes)} MB, "
            f"{_format_megabytes(bytes_per_s)} MB/s, "
            f"{_format_minutes_seconds((total_bytes - self._sent_bytes) / bytes_per_s)} left"
        )
        if not self._is_terminal:
            self._log(f"copying to {', '.join(hosts)}: {numbers}")
            return
        bar = "#" * min(_BAR_COLUMNS * self._sent_bytes // total_bytes, _BAR_COLUMNS)
        text = (
            f"copying to {hosts[0] if len(hosts) == 1 else f'{len(hosts)} machines'} [{bar:-<{_BAR_COLUMNS}}] {numbers}"
        )
        with suppress(OSError):  # a line that wraps could not be redrawn
            text = text[: (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - 1]
        sys.stderr.write(f"\r\x1b[2K{text}")
        sys.stderr.flush()

    def __enter__(self) -> Self:
        return self

    def clear(self) -> None:
        """Erases the line. The next update begins a new copy."""
        if self._is_terminal and self._progress_by_host:
            sys.stderr.write("\r\x1b[2K")
            sys.stderr.flush()  # before the next message goes to stdout
        self._progress_by_host = {}

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        hosts = ", ".join(sorted(self._progress_by_host))
        self.clear()
        if error is None and self._sent_bytes >= 1e6:
            elapsed = _format_minutes_seconds(time.monotonic() - self._start_time_s)
            cache = "a temporary directory" if self.has_temporary_copy else "~/.cache/paceline"
            location = f"{cache} there, for the next run"
            self._log(f"copied {_format_megabytes(self._sent_bytes)} MB to {hosts} in {elapsed}; kept in {location}")


def _format_megabytes(size_bytes: float) -> str:
    return f"{size_bytes / 1e6:,.0f}" if size_bytes >= 1e7 else f"{size_bytes / 1e6:.1f}"


def _format_minutes_seconds(seconds: float) -> str:
    return f"{round(seconds) // 60}:{round(seconds) % 60:02}"
