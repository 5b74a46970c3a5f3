"""A host deletes its own abandoned rows, and no others, whatever locks the file system has."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
from pathlib import Path
from typing import Any

import pytest

from paceline.extensions.embeddings.servers import supervisor


def test_host_deletes_only_own_unlocked_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lock_as_on_nfs(file: Any, operation: int) -> None:  # holds no lock, as if the holder had died
        if fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    monkeypatch.setattr(fcntl, "flock", lock_as_on_nfs)
    monkeypatch.setattr(socket, "gethostname", lambda: "node-1")
    of_other_host = supervisor._create_locked_directory(tmp_path)
    monkeypatch.setattr(socket, "gethostname", lambda: "node")
    supervisor._create_locked_directory(tmp_path)
    supervisor.delete_abandoned_row_directories(tmp_path)
    assert list(tmp_path.iterdir()) == [of_other_host]


@pytest.mark.parametrize("has_locks", [True, False])
def test_rows_in_use_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_locks: bool) -> None:
    def refuse(file: Any, operation: int) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", refuse)
    directory = supervisor._create_locked_directory(tmp_path)
    supervisor.delete_abandoned_row_directories(tmp_path)
    assert directory.is_dir()
