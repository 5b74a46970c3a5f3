"""Gives forked processes the interface of ``subprocess.Popen``."""

from __future__ import annotations

import math
import os
import subprocess
import time
from typing import Protocol

from paceline.system.processes import kill_process

_POLL_INTERVAL_S = 0.005


class ChildProcess(Protocol):
    """The subset of the interface of ``subprocess.Popen`` that paceline uses."""

    pid: int

    def kill(self) -> None: ...

    def wait(self, timeout: float | None = None) -> int: ...


class ForkedChild:
    """A ``ChildProcess`` that ``os.fork`` has made."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._exit_code: int | None = None

    def kill(self) -> None:
        if self._exit_code is None:
            kill_process(self.pid)

    def wait(self, timeout: float | None = None) -> int:
        """Returns the exit code. Raises subprocess.TimeoutExpired."""
        deadline_s = time.monotonic() + (math.inf if timeout is None else timeout)
        while self._exit_code is None:
            exited_pid, status = os.waitpid(self.pid, os.WNOHANG)
            if exited_pid:
                self._exit_code = os.waitstatus_to_exitcode(status)
            elif time.monotonic() > deadline_s:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
            else:
                time.sleep(_POLL_INTERVAL_S)
        return self._exit_code
