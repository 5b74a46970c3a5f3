"""The life of a process that trains slices for a benchmark. Needs nothing but Python, so that rivals' own environments
can use it, too.

A process makes its model and its batches, connects to the benchmark's Unix socket, and then sleeps in a read until
it is told to train a slice: JSON objects, one a line. The benchmark says ``{"at", "steps", "seconds"}`` (begin at
that moment of CLOCK_MONOTONIC; so many steps, or for so long if steps is 0) and a worker answers
``{"steps", "seconds", "warm_up_steps"}``. When the benchmark closes the connection, the process ends.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import time
from collections.abc import Callable

_FORGOTTEN_S = 3600.0  # a worker that hears nothing for so long ends by itself
_PR_SET_PDEATHSIG = 1


def die_with_the_benchmark() -> None:
    """Has the kernel kill this process when the benchmark ends: a stopped process would not see the connection
    close."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def listen(
    step: Callable[[], None], size_bytes: int, path: str, *, finish: Callable[[], None] | None = None, workers: int = 1
) -> None:
    """Train slices as told until the benchmark closes the connection. ``step`` is one of ``workers``."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_FORGOTTEN_S)
        connection.connect(path)
        with connection.makefile("rw", encoding="utf-8") as lines:
            print(json.dumps({"pid": os.getpid(), "parameter_bytes": size_bytes}), file=lines, flush=True)
            for line in lines:
                warm_up_steps, steps, took_s = _train_slice(step, finish or (lambda: None), **json.loads(line))
                answer = {"steps": steps * workers, "seconds": took_s, "warm_up_steps": warm_up_steps * workers}
                print(json.dumps(answer), file=lines, flush=True)


def _train_slice(
    step: Callable[[], None], finish: Callable[[], None], *, at: float, steps: int, seconds: float
) -> tuple[int, int, float]:
    """Returns (warm-up steps, timed steps, seconds of the timed steps). The warm-up is a tenth as long, and is not
    timed: in the caches there is at first what another way has left."""
    time.sleep(max(at - time.monotonic(), 0.0))
    begun = time.monotonic()
    warm_up_steps = _take(step, -(-steps // 10), begun + seconds / 10)
    finish()
    begun = time.monotonic()
    done = _take(step, steps, begun + seconds)
    finish()
    return warm_up_steps, done, time.monotonic() - begun


def _take(step: Callable[[], None], steps: int, until_s: float) -> int:
    """So many steps, or until then if that is 0; how many they were."""
    done = 0
    while done < steps or (steps == 0 and time.monotonic() < until_s):
        step()
        done += 1
    return done
