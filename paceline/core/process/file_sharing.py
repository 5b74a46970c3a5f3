"""The calls with which a worker keeps the script's files the same on all machines (``hosts/files/``)."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path


class FileSharing:
    """The no-op default, for a run on one machine."""

    def before_step(self) -> None: ...

    def around_collective(self) -> AbstractContextManager[None]:
        """After the block, this worker reads the files that worker 0 has written before its own block."""
        return nullcontext()

    def fetch(self, path: Path) -> Path:
        """Returns where this machine has a file or directory that paceline is to read for the script."""
        return path

    def record_save(self, path: Path) -> None:
        """Notes a file that paceline is to write for the script."""


current = FileSharing()
