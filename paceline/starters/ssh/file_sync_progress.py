"""Shows how much of a copy to other hosts is done: bytes, speed and the time that is left."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from typing import Self

_REDRAW_S = 0.5
_PLAIN_LINE_S = 10.0


class CopyProgress:
    """Context manager that shows the progress of copying files to other hosts: as one line that changes in a terminal,
    else by calls of ``say``. Clears the terminal's line at the end."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say, self._lock, self._is_live = say, threading.Lock(), sys.stderr.isatty()
        self._hosts: list[str] = []
        self._total = self._sent = 0
        self._began_s = self._shown_s = 0.0

    def begin(self, host: str, total: int) -> None:
        with self._lock:
            if not self._hosts:
                self._began_s = self._shown_s = time.monotonic()
            self._hosts.append(host)
            self._total += total

    def add(self, sent: int) -> None:
        with self._lock:
            self._sent += sent
            now_s = time.monotonic()
            if now_s < self._shown_s + (_REDRAW_S if self._is_live else _PLAIN_LINE_S):
                return
            self._shown_s, speed = now_s, self._sent / (now_s - self._began_s)
            left_s = (self._total - self._sent) / speed
            text = f"copying to {', '.join(self._hosts)}: {_mb(self._sent)} of {_mb(self._total)} MB"
            text += f", {_mb(speed)} MB/s, {_clock(left_s)} left"
            if self._is_live:
                sys.stderr.write(f"\r\x1b[2K{text}")
                sys.stderr.flush()
            else:
                self._say(text)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        if self._is_live and self._hosts:
            sys.stderr.write("\r\x1b[2K")
            sys.stderr.flush()  # clears the progress line before the next message goes to stdout
        if error is None and self._sent >= 1e6:
            took = _clock(time.monotonic() - self._began_s)
            where = "~/.cache/paceline there, for the next run"
            self._say(f"copied {_mb(self._sent)} MB to {', '.join(self._hosts)} in {took}; kept in {where}")


def _mb(size: float) -> str:
    return f"{size / 1e6:,.0f}" if size >= 1e7 else f"{size / 1e6:.1f}"


def _clock(seconds: float) -> str:
    return f"{round(seconds) // 60}:{round(seconds) % 60:02}"
