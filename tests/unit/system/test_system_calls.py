"""What some Pythons lack is called in the C library, with the same effect."""

from __future__ import annotations

import fcntl
import os
import resource
import signal
from pathlib import Path

import pytest

from paceline.system import system_calls


@pytest.fixture(params=["Python's own", "the C library's"], autouse=True)
def functions(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "the C library's":
        monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda's Python


def test_sealed_memfd_keeps_size() -> None:
    memfd = system_calls.memfd_create("paceline-test")
    try:
        assert Path(f"/proc/self/fd/{memfd}").readlink().name.startswith("memfd:paceline-test")
        assert not os.get_inheritable(memfd)
        os.ftruncate(memfd, 100)
        system_calls.seal_size(memfd)
        for size_bytes in (99, 101):
            with pytest.raises(PermissionError):
                os.ftruncate(memfd, size_bytes)
        assert os.pwrite(memfd, b"written", 93) == 7
    finally:
        os.close(memfd)


def test_pidfd_kills_process_and_signals_exit() -> None:
    pid = os.fork()
    if pid == 0:
        signal.pause()
        os._exit(0)
    pidfd = system_calls.pidfd_open(pid)
    try:
        assert not os.get_inheritable(pidfd)
        assert system_calls.wait_readable([pidfd], 0) == []
        system_calls.pidfd_kill(pidfd)
        assert system_calls.wait_readable([pidfd]) == [pidfd]
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            system_calls.pidfd_kill(pidfd)
        with pytest.raises(ProcessLookupError):
            system_calls.pidfd_open(pid)
    finally:
        os.close(pidfd)


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[0] <= 1024, reason="ulimit -n allows no such descriptor")
def test_wait_readable_accepts_descriptors_above_1023() -> None:
    readable, writable = os.pipe()
    high = fcntl.fcntl(readable, fcntl.F_DUPFD_CLOEXEC, 1024)
    try:
        assert system_calls.wait_readable([high], 0) == []
        os.write(writable, b"!")
        assert system_calls.wait_readable([high]) == [high]
    finally:
        for descriptor in (readable, writable, high):
            os.close(descriptor)
