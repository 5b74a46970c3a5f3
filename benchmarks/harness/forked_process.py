"""Runs a module on a virtual host, in a fork of this process. A new interpreter would take seconds and 200 MB to import
torch, for each of up to 32 hosts and for each way."""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from benchmarks.harness import network_namespace

_PRELOADED_MODULES = ("torch._dynamo", "paceline.run.initialization", "paceline.starters.torchrun.torchrun")
_POLL_INTERVAL_S = 0.01


class ForkedProcess:
    """Like ``subprocess.Popen`` for ``python -m`` with ``arguments``, in a network namespace and a process group of its
    own. The calling process must not have computed with torch: its threads would be missing in the fork."""

    def __init__(self, arguments: Sequence[str], namespace: str, environment: Mapping[str, str], log: Path) -> None:
        for module in _PRELOADED_MODULES:
            importlib.import_module(module)
        self._arguments = arguments
        self._exit_code: int | None = None
        sys.stdout.flush()
        log.touch()
        self.pid = os.fork()
        if not self.pid:
            _run_in_child(arguments, namespace, environment, log)

    def poll(self) -> int | None:
        if self._exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self._exit_code = os.waitstatus_to_exitcode(status) if pid else None
        return self._exit_code

    def wait(self, timeout: float) -> int:
        deadline_s = time.monotonic() + timeout
        while (exit_code := self.poll()) is None:
            if time.monotonic() > deadline_s:
                raise subprocess.TimeoutExpired(self._arguments, timeout)
            time.sleep(_POLL_INTERVAL_S)
        return exit_code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _run_in_child(arguments: Sequence[str], namespace: str, environment: Mapping[str, str], log: Path) -> NoReturn:
    """Never returns into the benchmark's code, whose ``with`` blocks would remove the hosts."""
    exit_code = 1
    try:
        gc.freeze()  # the collector would copy the parent's pages, and close its descriptors' numbers
        atexit._clear()
        os.setpgid(0, 0)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(os.open(log, os.O_WRONLY | os.O_TRUNC), 1)
        os.dup2(1, 2)
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # other ways' workers end when the benchmark's sockets close
        network_namespace.enter(namespace)
        os.environ.update(environment)
        sys.argv = list(arguments)
        sys.modules.pop(arguments[0], None)
        runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
        exit_code = 0
    except SystemExit as request:
        exit_code = int(bool(request.code))
    except BaseException as error:  # noqa: BLE001  the outermost line of a process
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        try:
            atexit._run_exitfuncs()
            sys.stdout.flush()
        finally:
            os._exit(exit_code)
