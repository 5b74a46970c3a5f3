"""Only one process at a time trains in a run's directory."""

import errno
import fcntl
import os
import signal
from pathlib import Path

import msgspec
import pytest

from paceline.errors import UsageError
from paceline.run_lock import LOCK_FILE, is_locked, lock_run_directory


@pytest.fixture(params=["locks", "no locks"])
def directory(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """On a file system that has locks, and on one that has none."""

    def without(*_: object) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    if request.param == "no locks":
        monkeypatch.setattr(fcntl, "fcntl", without)
    return tmp_path


def test_run_lock_is_exclusive(directory: Path) -> None:
    assert not is_locked(directory)
    with lock_run_directory(directory):
        assert is_locked(directory)
        with pytest.raises(UsageError, match="still running") as caught, lock_run_directory(directory):
            pytest.fail("two train there")
        assert caught.value.fix == f"paceline stop {directory}"
        assert is_locked(directory)
    assert not is_locked(directory)


def test_run_lock_is_released_when_process_is_killed(directory: Path) -> None:
    readable, writable = os.pipe()
    child = os.fork()
    if not child:
        with lock_run_directory(directory):
            os.write(writable, b"x")
            signal.pause()
    os.read(readable, 1)
    assert is_locked(directory)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    assert not is_locked(directory)


def test_run_lock_ignores_reused_pid(directory: Path) -> None:
    with lock_run_directory(directory):
        owner = msgspec.json.decode((directory / LOCK_FILE).read_bytes())
    (directory / LOCK_FILE).write_bytes(msgspec.json.encode(owner | {"began_s": owner["began_s"] - 3600}))
    with lock_run_directory(directory):
        pass
