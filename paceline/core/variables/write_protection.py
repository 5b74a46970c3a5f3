"""Protects the files that a run has written from a restarted script, until that has caught up.

Its top would empty the log or the output folder again, and the repeated epochs would append their lines a second time
or save other weights as the best ones. So such writes go to a scratch file, and deletions and renames do nothing.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import wraps
from typing import IO, Any

import safetensors.torch
import torch

from paceline.core.variables.created_directories import MadeDirectories, is_cache
from paceline.core.variables.log_files import LogFiles, is_called_by_script
from paceline.core.variables.restore_report import RestoreReport

NEW_FILE = "made anew by the restarted script, so results of finished epochs are missing there, or from dummy batches"
_FILES = (stat.S_IFREG, stat.S_IFLNK)
_CLOCK_SLACK_S = 0.02  # file times come from a clock that advances in ticks


class WriteProtection:
    """Protects ``logs``, and the files that were written between ``began_s`` and now, while ``is_active()``. While
    ``is_repeating()`` finished epochs, it protects older files too. Call ``follow`` whenever the script may have caught
    up."""

    def __init__(self, files: LogFiles, directories: MadeDirectories, logs: Collection[str], began_s: float) -> None:
        self.is_active: Callable[[], bool] = lambda: True
        self.is_repeating: Callable[[], bool] = lambda: False
        self._files, self._directories = files, directories
        self._began_s, self._restarted_s = began_s - _CLOCK_SLACK_S, time.time() - _CLOCK_SLACK_S
        self._is_over, self._pid = False, os.getpid()
        self._protected = set(map(os.path.realpath, logs))  # grows, as ``shutil.copy2`` changes a file's time
        self._created: dict[str, bool] = {}  # path of a new file -> True if repeated epochs have written it
        self._removed = set[str]()  # the folders that the script has removed, or believes so
        self._scratch = set[tuple[int, int]]()  # (device, inode) of each scratch file
        for file, path in files.open_files():  # these were opened before ``paceline.init``
            if self._protects(os.path.realpath(path)):
                _redirect(file, self._new_scratch())
        files.divert = lambda path: None if self._may_write(path) else self._new_scratch()
        torch.save = self._guarded(torch.save, self._saves)  # noqa: TID251  the script's own
        safetensors.torch.serialize_file = self._guarded(safetensors.torch.serialize_file, self._saves)  # type: ignore[attr-defined]
        os.truncate = self._guarded(os.truncate, self._truncate)
        os.remove = os.unlink = self._guarded(os.unlink, self._unlink)
        os.rename, os.replace = self._guarded(os.rename, self._rename), self._guarded(os.replace, self._rename)
        os.link, os.symlink = self._guarded(os.link, self._link), self._guarded(os.symlink, self._link)
        os.mkdir, os.rmdir = self._guarded(os.mkdir, self._mkdir), self._guarded(os.rmdir, self._rmdir)

    def follow(self) -> bool:
        """Returns True while files are protected. Afterwards the script's open files continue at their ends."""
        if not self._is_over and not (self.is_active() and os.getpid() == self._pid):  # a fork would never catch up
            self._is_over = True
            for file, path in self._files.open_files():
                with suppress(OSError, ValueError):
                    status = os.fstat(file.fileno())
                    if (status.st_dev, status.st_ino) in self._scratch:
                        access = os.O_RDWR if file.readable() else os.O_WRONLY
                        _redirect(file, os.open(path, access | os.O_APPEND | os.O_CREAT, 0o666))
        return not self._is_over

    def name_new_files(self, report: RestoreReport) -> None:
        """Names each new log and folder, and each new file that repeated epochs have written, once."""
        if self._created:
            logs = set(map(os.path.realpath, self._files.flushed_sizes()))
            paths = [path for path, is_wrong in list(self._created.items()) if is_wrong or path in logs]
            for path in paths:
                del self._created[path]
            kept = [path for path in paths if os.path.lexists(path) and not is_cache(path)]
            report.add(map(os.path.relpath, kept), NEW_FILE, suggests_keep=False)

    # --- which files ---

    def _protects(self, path: str) -> bool:
        """True if the script must not delete or rename this file, link or folder."""
        if path in self._created or not os.path.lexists(path):
            return False
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            return any(self._protects(os.path.join(path, name)) for name in os.listdir(path))
        began_s = 0 if self.is_repeating() else self._began_s
        if began_s <= status.st_mtime < self._restarted_s and stat.S_IFMT(status.st_mode) in _FILES:
            self._protected.add(path)
        return path in self._protected

    def _may_replace(self, path: str) -> bool:
        """Also notes the file if it is new. Other workers may have written a file since the restart."""
        if path in self._created or not os.path.lexists(path):
            self._created[path] = self.is_repeating()
            return True
        return not (self._protects(path) or (self.is_repeating() and os.path.isfile(path) and os.path.getsize(path)))

    def _may_write(self, file: Any) -> bool:
        if not isinstance(file, str | os.PathLike) or not self.follow() or os.path.isdir(file):
            return True
        return self._may_replace(os.path.realpath(file))

    def _new_scratch(self) -> int:
        with tempfile.TemporaryFile() as file:
            status = os.fstat(file.fileno())
            self._scratch.add((status.st_dev, status.st_ino))
            return os.dup(file.fileno())

    # --- what the script calls; each method gets the original function first ---

    def _guarded(self, function: Callable[..., Any], guard: Callable[..., Any]) -> Any:
        @wraps(function)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            if self.follow() and is_called_by_script():
                return guard(function, *args, **kwargs)
            return function(*args, **kwargs)

        return guarded

    def _saves(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if self._may_write(args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename"))):
            save(*args, **kwargs)

    def _truncate(self, truncate: Callable[..., None], path: Any, length: int) -> None:
        if self._may_write(path):
            truncate(path, length)

    def _unlink(self, unlink: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        if not self._protects(_located(path, dir_fd)):
            unlink(path, dir_fd=dir_fd)

    def _link(self, link: Callable[..., None], src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if self._may_replace(_located(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd")))):
            link(src, dst, *args, **kwargs)

    def _rename(self, rename: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        source, target = _located(src, kwargs.get("src_dir_fd")), _located(dst, kwargs.get("dst_dir_fd"))
        if self._protects(source):
            return
        # ``shutil.move`` moves a folder into a target that still exists.
        is_into_removed = os.path.dirname(target) in self._removed and os.path.isdir(source)
        if not is_into_removed and self._may_replace(target):
            rename(src, dst, **kwargs)
        elif os.lstat(source).st_mtime >= self._restarted_s:  # what the script has just written is not needed
            shutil.rmtree(source) if os.path.isdir(source) and not os.path.islink(source) else os.unlink(source)

    def _mkdir(self, mkdir: Callable[..., None], path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        """Lets the script make its folders again, but not those of other runs: it may be looking for a free name."""
        directory = _located(path, dir_fd)
        try:
            mkdir(path, mode, dir_fd=dir_fd)
        except FileExistsError:
            if not (os.path.isdir(directory) and self._directories.claim(directory)):
                raise
        else:
            if self._directories.earlier and directory not in self._removed:
                self._created[directory] = True
        self._removed.discard(directory)

    def _rmdir(self, rmdir: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        try:
            rmdir(path, dir_fd=dir_fd)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
        self._removed.add(_located(path, dir_fd))


def _located(path: Any, dir_fd: int | None) -> str:
    """Returns the absolute path. Resolves symbolic links among its folders; the file itself may stay a link."""
    directory, name = os.path.split(os.fsdecode(path).rstrip(os.sep))
    start = "" if dir_fd is None else f"/proc/self/fd/{dir_fd}"
    return os.path.normpath(os.path.join(os.path.realpath(os.path.join(start, directory)), name))


def _redirect(file: IO[Any], descriptor: int) -> None:
    """Makes an open file write to ``descriptor`` from now on, and closes that."""
    file.flush()
    os.lseek(descriptor, 0, os.SEEK_END)
    os.dup2(descriptor, file.fileno(), inheritable=False)
    os.close(descriptor)
