"""Forks copies of a worker, and reads their results from a pipe."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import wait
from pathlib import Path
from typing import NoReturn

import torch

from paceline.core.process.run_in_fork import threads_after_fork
from paceline.system.prctl import die_with
from paceline.system.process_stats import activity
from paceline.system.system_calls import memfd_create

CRASHED = "a copy of the script was killed or crashed"  # the reason if a copy has given none
_PROC = Path("/proc")
_IDLE_S, _LOOK_S = 2.0, 0.5
_REASON_BYTES = 300
_reason_file = -1  # in a copy and its own forks: where ``give_up`` writes


@dataclass(frozen=True)
class ScriptFork:
    """A fork of the worker, as seen by the parent or the child. ``pid``: the child's process ID, or 0 in the child.
    ``pipe``: this process's end of the pipe from child to parent. ``directory``: where the child may write.
    ``reason_file``: the file in which the child and its forks say why they have no result.
    """

    pid: int
    pipe: int
    directory: str
    reason_file: int

    def reason(self) -> str:
        """Returns why a copy has last given up; "" if none has."""
        return os.pread(self.reason_file, _REASON_BYTES, 0).decode(errors="replace").strip()

    def answer(self, until_s: float) -> bytes | str:
        """Waits until the forked process exits, and returns the bytes that it has sent. If the process stays idle, or
        the deadline ``until_s`` passes, returns a string with the reason instead.
        """
        data, idle_s, before = b"", 0.0, activity(_PROC, self.pid)
        while time.monotonic() < until_s:
            if wait([self.pipe], _LOOK_S):
                if not (more := os.read(self.pipe, 1 << 16)):
                    return data
                data += more
                continue
            now = activity(_PROC, self.pid)
            idle_s, before = 0.0 if now.was_active_since(before, _LOOK_S) else idle_s + _LOOK_S, now
            if idle_s >= _IDLE_S:
                return "the script waits for something, perhaps another thread"
        return "it took too long"


@contextmanager
def forked() -> Iterator[ScriptFork]:
    """Forks this process. When the parent leaves the ``with`` block, it kills the child and deletes the child's
    temporary folder. Raises OSError if the folder or the process cannot be created.
    """
    global _reason_file
    directory, reason_file = tempfile.mkdtemp(prefix="paceline-"), memfd_create("paceline-reason")
    pid, pipe = fork()
    if not pid:
        _reason_file = reason_file
        yield ScriptFork(pid, pipe, directory, reason_file)
        return
    try:
        yield ScriptFork(pid, pipe, directory, reason_file)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(pipe)
        os.close(reason_file)
        shutil.rmtree(directory, ignore_errors=True)


def give_up(reason: str) -> NoReturn:
    """Ends this copy of the worker, and leaves the reason for ``ScriptFork.reason``."""
    try:
        os.pwrite(_reason_file, reason.encode(errors="replace").ljust(_REASON_BYTES), 0)
    finally:
        os._exit(1)


def fork() -> tuple[int, int]:
    """Forks this process. Returns the PID, or 0 in the new process, and this process's end of a pipe between them."""
    receiver, sender = os.pipe()
    threads, parent = threads_after_fork(), os.getpid()
    if pid := os.fork():
        os.close(sender)
        return pid, receiver
    try:
        die_with(parent)
        os.close(receiver)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs short, the kernel kills this process first
        torch.set_num_threads(threads)
    except BaseException:  # noqa: BLE001  the copy must never act as the worker
        os._exit(1)
    return 0, sender
