"""Files reach the disk."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from paceline.system.file_io import fsync_path

F_FULLFSYNC = 51  # of macOS


@pytest.mark.parametrize("is_supported", [True, False])
def test_fsync_flushes_cache_of_drive_on_mac(is_supported: bool, tmp_path: Path, monkeypatch) -> None:
    calls = []

    def control_file(descriptor: int, command: int) -> None:
        calls.append((command, os.fstat(descriptor).st_ino))
        if not is_supported:
            raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
        patch.setattr(fcntl, "fcntl", control_file)
        patch.setattr(os, "fsync", lambda descriptor: calls.append("fsync"))
        fsync_path(tmp_path)
    assert calls == ["fsync", (F_FULLFSYNC, tmp_path.stat().st_ino)]
