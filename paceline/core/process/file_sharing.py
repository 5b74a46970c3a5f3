"""The calls with which a worker keeps the script's files the same on all machines (``hosts/files/``)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path


class FileSharing:
    """The no-op default, for a run on one machine."""

    has_remote_inputs = False  # True if the script's inputs come from another machine

    def before_step(self) -> None: ...

    def around_collective(self) -> AbstractContextManager[None]:
        """Wraps a collective, such as a barrier. After it, this worker sees the files that others wrote before it."""
        return nullcontext()

    def fetch(self, path: Path) -> Path:
        """Returns where this machine has a file or directory that paceline is to read for the script."""
        return path

    def fetch_native_folder(self, path: str, suffix: str) -> bool:
        """Copies the first machine's files with this suffix below an absolute path. Returns False if there are none."""
        return False

    def take_unresolved_paths(self) -> list[str]:
        """In an isolated fork, which has no network: returns the paths that the script has used since the last call,
        and of which it may have got another version than the worker would."""
        return []

    def resolve_for_forks(self, paths: Iterable[str]) -> None:
        """Copies the files at these absolute paths, so that later isolated forks read what the worker would."""

    def locate(self, path: str) -> str:
        """Returns the copy that the script has read in place of this absolute path, or else the path."""
        return path

    def is_excluded(self, path: str) -> bool:
        """True if ``--exclude-files`` names this absolute path, so that each machine may have its own file."""
        return False

    def is_saved(self, path: str) -> bool:
        """True if a worker on any machine has written the file at this absolute path in this run."""
        return False

    def record_save(self, path: Path) -> None:
        """Notes a file that paceline is to write for the script."""


current = FileSharing()
# Returns a function that a DataLoader's process calls if it is no fork, and so lacks the hooks.
prepare_spawned_loader: Callable[[], Callable[[], None] | None] = lambda: None  # noqa: E731
# Copies the files that native code misses when it reads this data set's samples.
fetch_missed_files: Callable[[object], None] = lambda dataset: None  # noqa: E731
