"""Tells whether files belong to this user alone.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import getpass
import os
import shlex
import stat
import sys
from typing import NamedTuple

if sys.platform == "win32":
    from paceline.system import windows_security


class Exposure(NamedTuple):
    """Why others may read a file. ``what`` follows the file's name in a sentence."""

    what: str
    fix: str


def user_id() -> int:
    """Returns what ``os.stat`` reports as the owner of this user's files, which on Windows is always 0."""
    if sys.platform == "win32":
        return 0
    return os.geteuid()


def group_id() -> int:
    if sys.platform == "win32":
        return 0
    return os.getegid()


def is_private_directory(path: str) -> bool:
    """False for a link, and if other users have rights. Windows gives each user a temporary directory and a home."""
    status = os.lstat(path)
    is_closed = sys.platform == "win32" or not status.st_mode & 0o077
    return stat.S_ISDIR(status.st_mode) and status.st_uid == user_id() and is_closed


def find_exposure(fd: int, path: str) -> Exposure | None:
    """Returns None if only this user and the administrators can read the open file. Raises OSError."""
    if sys.platform == "win32":
        accounts = windows_security.list_other_accounts(fd)
        fix = f'icacls "{path}" /reset; then: icacls "{path}" /inheritance:r /grant:r "{getpass.getuser()}:F"'
        return Exposure(f"is open to other accounts ({', '.join(accounts)})", fix) if accounts else None
    status = os.fstat(fd)
    if status.st_uid != user_id():
        what = f"belongs to user {status.st_uid}; it must belong to user {user_id()}"
        return Exposure(what, f"make a copy of your own: install -m 600 {shlex.quote(path)} COPY")
    if status.st_mode & 0o177:
        what = f"has mode {stat.S_IMODE(status.st_mode):04o}; it must be 0600"
        return Exposure(what, f"chmod 600 {shlex.quote(path)}")
    return None
