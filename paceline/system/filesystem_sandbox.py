"""Protects the user's files from a script that runs for ``paceline plan`` or ``--dry-run`` (``sandboxed_run.py``).

``mount_overlays`` mounts overlay file systems, so that the process's writes, renames and deletions only change a
temporary directory. Where no overlay can be mounted, as in most containers, ``copy_directory_into_sandbox`` gives the
process a copy of its directory, and ``restrict_writes`` forbids writing elsewhere.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import shutil
import stat
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from paceline.system.system_calls import check_libc_result, libc

# Directories with devices, sockets and shared memory; never overlaid or copied.
_SYSTEM_DIRECTORIES = ("/dev", "/proc", "/run", "/sys")
_CLONE_NEWNS = 0x20000
_CLONE_NEWUSER = 0x10000000
_MS_REMOUNT = 0x20
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_MS_RELATIME = 0x200000
# limits on the files and bytes to copy; the remaining files are symlinked
MAX_COPIED_FILES = 2000
MAX_COPIED_BYTES = 200_000_000
# system call numbers, equal on all processors
_LANDLOCK_CREATE = 444
_LANDLOCK_ADD = 445
_LANDLOCK_RESTRICT = 446
_LANDLOCK_CONNECT_TCP = 2
_PR_SET_NO_NEW_PRIVS = 38


def mount_overlays(directory: Path, user_directories: set[str]) -> None:
    """Mounts overlays over all directories where the kernel allows this, and makes all other files read-only.

    ``user_directories``: the user's directories. Each gets its own overlay: it would be read-only if it were only
    covered by the overlay of a parent directory that another user owns.
    """
    option = _unshare_mount_namespace()
    (directory / "written").mkdir()
    fds = {
        path: os.open(path, os.O_PATH)
        for path in (str(directory / "run"), str(directory / "written"), *user_directories)
    }
    reports, changes_directory = (f"/proc/self/fd/{fds.pop(str(directory / name))}" for name in ("run", "written"))
    lines = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    mounts = {re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), line.split()[4]) for line in lines}
    overlay = partial(_mount_overlay, changes_directory=changes_directory, option=option)
    overlaid = _mount_overlays_recursively("/", mounts, overlay)
    for path in sorted(user_directories - overlaid):
        if not _contains_mounts(path, mounts):
            overlay(path, fds[path])
    _mount(reports, str(directory / "run"), flags=_MS_BIND)
    for path in mounts - overlaid:
        if not is_system_path(path):
            _make_read_only(path)
    for fd in (*fds.values(), *(int(Path(link).name) for link in (reports, changes_directory))):
        os.close(fd)


def _unshare_mount_namespace() -> str:
    """Gives this process a mount namespace of its own. Returns the mount option that overlays need without root."""
    option = ""
    user = os.geteuid()
    group = os.getegid()
    current = os.stat(".")
    if libc().unshare(_CLONE_NEWNS) != 0:
        check_libc_result(libc().unshare(_CLONE_NEWNS | _CLONE_NEWUSER))
        option = ",userxattr"
        if (current.st_uid, current.st_gid) != (user, group):
            raise OSError(errno.EOVERFLOW, "the current directory belongs to another user or group")
        for file, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", file).write_text(text, encoding="utf-8")
    _mount(None, "/", flags=_MS_REC | _MS_PRIVATE)
    return option


def _mount_overlays_recursively(path: str, mounts: set[str], overlay: Callable[[str, int], None]) -> set[str]:
    """Mounts an overlay over a directory, or over its subdirectories if it contains mounts. Returns the covered
    directories."""
    if is_system_path(path):
        return set()
    if _contains_mounts(path, mounts):
        try:
            subdirectories = [entry.path for entry in os.scandir(path) if entry.is_dir(follow_symlinks=False)]
        except PermissionError:
            return set()
        return set[str]().union(
            *(_mount_overlays_recursively(subdirectory, mounts, overlay) for subdirectory in subdirectories)
        )
    try:
        lower = os.open(path, os.O_PATH)
        try:
            overlay(path, lower)
        finally:
            os.close(lower)
    except OSError:  # no overlay is possible (e.g. another user's directory), so it becomes read-only
        return set()
    return {path}


def _mount_overlay(path: str, lower: int, *, changes_directory: str, option: str) -> None:
    """Mounts an overlay over ``path``, whose descriptor is ``lower``. Changes go to a new directory in
    ``changes_directory``."""
    status = os.stat(lower)
    layer_directory = tempfile.mkdtemp(dir=changes_directory)
    upper = f"{layer_directory}/upper"
    work = f"{layer_directory}/work"
    os.mkdir(upper)
    os.mkdir(work)
    with suppress(PermissionError):
        os.chown(upper, status.st_uid, status.st_gid)
    os.chmod(upper, stat.S_IMODE(status.st_mode))
    options = f"lowerdir=/proc/self/fd/{lower},upperdir={upper},workdir={work}{option}"
    _mount("overlay", path, kind="overlay", options=options)


def _contains_mounts(path: str, mounts: set[str]) -> bool:
    return any(mount != path and mount.startswith(path.rstrip("/") + "/") for mount in mounts)


def _make_read_only(path: str) -> None:
    try:
        options = os.statvfs(path).f_flag
    except (PermissionError, FileNotFoundError):  # no need to protect the path: the script cannot open it either
        return
    preserved_flags = options & (os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC | os.ST_NOATIME | os.ST_NODIRATIME)
    relatime = _MS_RELATIME if options & os.ST_RELATIME else 0
    _mount(None, path, flags=_MS_REMOUNT | _MS_BIND | os.ST_RDONLY | preserved_flags | relatime)


def _mount(source: str | None, target: str, *, kind: str | None = None, flags: int = 0, options: str = "") -> None:
    texts = [None if text is None else os.fsencode(text) for text in (source, target, kind)]
    check_libc_result(libc().mount(*texts, ctypes.c_ulong(flags), os.fsencode(options)))


def is_system_path(path: str) -> bool:
    return any(path == directory or path.startswith(f"{directory}/") for directory in _SYSTEM_DIRECTORIES)


def copy_directory_into_sandbox(source: Path, root: Path) -> Path:
    """Copies the directory ``source`` to the same path below ``root``, and returns the copy's path. The other entries
    of its parent directories become symbolic links to the originals.
    """
    for parent in reversed(source.parents):
        destination = root / parent.relative_to("/")
        destination.mkdir(parents=True)
        next_component = (source / "x").relative_to(parent).parts[0]
        with suppress(PermissionError):
            for entry in os.scandir(parent):
                if entry.name != next_component:
                    (destination / entry.name).symlink_to(entry.path)
    target = root / source.relative_to("/")
    files = 0
    size = 0
    queue = [(source, target)]
    while queue:  # breadth first: if there are too many files, the deepest are not copied
        directory, destination = queue.pop(0)
        entries = list(os.scandir(directory)) if directory.exists() else []
        files += len(entries)
        if directory != source and files > MAX_COPIED_FILES:
            destination.symlink_to(directory)
            continue
        destination.mkdir()
        for entry in entries:
            copied = destination / entry.name
            should_link = entry.name.startswith(".") or is_system_path(entry.path) or root.is_relative_to(entry.path)
            with suppress(FileNotFoundError):  # another program has just removed the file
                status = entry.stat(follow_symlinks=False)
                if should_link or not os.access(entry.path, os.R_OK):
                    copied.symlink_to(entry.path)
                elif stat.S_ISDIR(status.st_mode):
                    queue.append((Path(entry.path), copied))
                elif stat.S_ISREG(status.st_mode) and size + status.st_size <= MAX_COPIED_BYTES:
                    shutil.copy2(entry.path, copied)
                    size += status.st_size
                else:
                    copied.symlink_to(entry.path)
    return target


def restrict_writes(directories: list[str]) -> None:
    """Prevents this process and its child processes from changing files outside ``directories`` (Landlock)."""
    version = check_libc_result(libc().syscall(_LANDLOCK_CREATE, None, 0, 1))
    # Forbids writing, deleting and creating files; also moving (from Landlock ABI 2) and truncating (from ABI 3).
    rights = 0b1_1111_1111_0010 | (version >= 2) << 13 | (version >= 3) << 14
    rules = check_libc_result(libc().syscall(_LANDLOCK_CREATE, ctypes.byref(ctypes.c_uint64(rights)), 8, 0))
    for directory in directories:
        with suppress(FileNotFoundError):
            opened = os.open(directory, os.O_PATH)
            rule = rights.to_bytes(8, sys.byteorder) + opened.to_bytes(4, sys.byteorder)
            check_libc_result(libc().syscall(_LANDLOCK_ADD, rules, 1, rule, 0))
            os.close(opened)
    check_libc_result(libc().prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    check_libc_result(libc().syscall(_LANDLOCK_RESTRICT, rules, 0))
    os.close(rules)


def forbid_tcp() -> bool:
    """Prevents this process and its child processes from opening TCP connections. Returns False if the kernel does not
    support this (it needs Landlock and Linux 6.7)."""
    # (file system rights, network rights) that Landlock restricts.
    handled = (ctypes.c_uint64 * 2)(0, _LANDLOCK_CONNECT_TCP)
    if (rules := libc().syscall(_LANDLOCK_CREATE, handled, ctypes.sizeof(handled), 0)) < 0:
        return False
    failed = libc().prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or libc().syscall(_LANDLOCK_RESTRICT, rules, 0)
    os.close(rules)
    return not failed
