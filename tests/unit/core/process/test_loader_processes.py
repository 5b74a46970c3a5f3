"""A loader's process ends with its worker, on every kernel."""

from __future__ import annotations

import errno
import os
import signal
import subprocess

import pytest

from paceline.system.processes import exit_with_process


@pytest.mark.parametrize("error", [errno.ENOSYS, errno.EPERM])
def test_loader_process_exits_with_worker_without_pidfd(monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    def refuse(pid: int) -> int:
        raise OSError(error, os.strerror(error))

    monkeypatch.setattr("paceline.system.processes.pidfd_open", refuse)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as worker:
        if not (loader := os.fork()):
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(60)
                exit_with_process(worker.pid)
                os.kill(worker.pid, signal.SIGKILL)
                signal.pause()
            finally:
                os._exit(2)
        assert os.waitstatus_to_exitcode(os.waitpid(loader, 0)[1]) == 1
    assert worker.returncode == -signal.SIGKILL
