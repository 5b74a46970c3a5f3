"""Runs a function in a forked copy of this process, so that its side effects on attributes, buffers and RNG states do
not reach this process."""

from __future__ import annotations

import ctypes
import os
import random
import re
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing import Pipe
from pathlib import Path
from typing import Protocol, TypeVar

import torch

from paceline.core.memory.channel import Closed
from paceline.core.process.loader_processes import end_with
from paceline.errors import ConfigError
from paceline.system.process_stats import activity

_PROC = Path("/proc")
_LIBGOMP = re.compile(r"/.*/libgomp[-.].*so[.\d]*$", re.MULTILINE)  # finds libgomp's path in /proc/self/maps
IDLE_S, LIMIT_S = 10.0, 600.0

T = TypeVar("T")


class RunInCopy(Protocol):
    """Runs ``work`` and returns its result, but discards its changes to the model. Raises CopyFailed, or the
    ConfigError that ``work`` raised."""

    def __call__(self, work: Callable[[], T]) -> T: ...


class CopyFailed(Exception):
    """A forked process ended without a result: the script raised an error, or the process was killed or hung."""


def aside(work: Callable[[], T], idle_s: float = IDLE_S) -> T:
    """Runs ``work`` in a forked process, and returns its result. Raises CopyFailed, or the ConfigError that ``work``
    raised.

    Other threads do not survive the fork, so ``work`` hangs if it waits for one. The forked process is killed after
    ``idle_s`` seconds without progress.
    """
    receiver, sender = Pipe(duplex=False)

    def answer() -> None:
        Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs short, the kernel kills this process first
        null = os.open(os.devnull, os.O_WRONLY)  # hides what the script prints
        os.dup2(null, 1)
        os.dup2(null, 2)
        try:
            sender.send((work(), None))
        except ConfigError as error:
            sender.send((None, error))
        except BaseException as error:  # noqa: BLE001  the user's script may raise anything
            sender.send((None, CopyFailed(traceback.format_exception_only(error)[-1].strip())))

    pid = fork(answer)
    sender.close()
    try:
        before, waited_s = activity(_PROC, pid), 0.0
        while not receiver.poll(idle_s):
            now, waited_s = activity(_PROC, pid), waited_s + idle_s
            if waited_s >= LIMIT_S or not now.was_active_since(before, idle_s):
                raise CopyFailed(f"it waits for something, perhaps another thread; it was ended after {waited_s:g} s")
            before = now
        result, error = receiver.recv()
    except EOFError:
        raise CopyFailed("it was killed, probably because memory ran out") from None
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        receiver.close()
    if error is not None:
        raise error
    found: T = result
    return found


def fork(work: Callable[[], object]) -> int:
    """Forks a process that only runs ``work``, and returns its PID. The forked process ends with this process."""
    threads, numbers, parent = threads_after_fork(), random.getstate(), os.getpid()
    sys.stdout.flush()
    sys.stderr.flush()
    if pid := os.fork():
        return pid
    try:
        end_with(parent)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        torch.set_num_threads(threads)
        random.setstate(numbers)  # undoes the new seed that Python gives each forked process
        work()
    except Closed:
        pass
    except BaseException:  # noqa: BLE001  top-level handler of the forked process
        traceback.print_exc()
    finally:
        os._exit(1)


def threads_after_fork() -> int:
    """Prepares a fork: stops the thread pool of GNU OpenMP (libgomp), and returns how many threads torch may use in the
    child. Returns 1 if the pool cannot be stopped, because the child would wait forever for the parent's threads.
    LLVM's OpenMP, which conda's torch uses, restarts its threads by itself."""
    libraries = [ctypes.CDLL(path) for path in set(_LIBGOMP.findall((_PROC / "self/maps").read_text()))]
    ended = [hasattr(one, "omp_pause_resource_all") and one.omp_pause_resource_all(2) == 0 for one in libraries]
    return torch.get_num_threads() if all(ended) else 1
