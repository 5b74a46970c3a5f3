"""Lets only one process at a time train in a run's directory: the one that has locked the file ``lock`` there.

The kernel releases the lock when that process ends, however it ends. Network file systems share the lock between
machines. On a file system without locks, the process ID in the file is checked instead, which detects only processes on
the same machine.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from paceline.errors import UsageError
from paceline.system.file_io import open_file, write_at
from paceline.system.file_locks import claim_file, is_claimed
from paceline.system.shell_words import quote_word

LOCK_FILE = "lock"
# With --hosts, an agent process starts each machine's workers. This subdirectory has one locked directory per agent.
AGENTS_DIRECTORY = "hands"
# With --hosts: the file with the start arguments of a machine's agent; deleted when the run ends.
AGENT_CONFIG_FILE = "order.json"
COORDINATOR_FILE = "coordinator"  # with --hosts: file that names the machine that now coordinates the run


class _Owner(msgspec.Struct, frozen=True):
    """The process that has locked a directory. ``start_time_s`` is its start time, which distinguishes it from a later
    process with the same PID."""

    pid: int
    host: str
    start_time_s: float = msgspec.field(name="began_s")


@contextmanager
def lock_run_directory(directory: Path) -> Iterator[None]:
    """Locks ``directory``, so that no other process can train in it. Raises UsageError if it is already locked, and
    OSError if it cannot be written."""
    if is_locked(directory):
        raise still_running_error(directory)
    fd = open_file(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT)
    try:
        try:
            claim_file(fd)
        except BlockingIOError:
            raise still_running_error(directory) from None
        except OSError:
            pass  # a file system without locks
        owner = _Owner(os.getpid(), socket.gethostname(), _process_start_time_s(os.getpid()))
        try:
            with suppress(OSError):  # the disk may be full; the lock works without the owner's PID in the file
                os.ftruncate(fd, 0)
                write_at(fd, msgspec.json.encode(owner), 0)
            yield
        finally:
            with suppress(OSError):
                os.ftruncate(fd, 0)
    finally:
        os.close(fd)


def is_locked(directory: Path) -> bool:
    """True if a process trains in ``directory``."""
    try:
        with open(directory / LOCK_FILE, "rb") as file:
            return is_claimed(file.fileno())
    except FileNotFoundError:
        return False
    except OSError:  # a file system without locks
        owner = _read_owner(directory)
        if owner is None or owner.host != socket.gethostname():
            return False
        return abs(_process_start_time_s(owner.pid) - owner.start_time_s) < 1


def agent_directory(directory: Path, host: int) -> Path:
    return directory / AGENTS_DIRECTORY / str(host)


def agent_directories(directory: Path) -> list[Path]:
    """Returns the directories of the agent processes that start each machine's workers under ``--hosts``.

    There are several if machines share the run's directory, and none without ``--hosts``.
    """
    return sorted(directory.glob(f"{AGENTS_DIRECTORY}/*/"))


def still_running_error(directory: Path) -> UsageError:
    """Returns the error for a process that wants to train in a locked directory."""
    owner = _read_owner(directory)
    fix = "wait until it has ended"
    if owner is not None:
        fix = f"paceline stop {quote_word(str(directory))}" + f"   (on {owner.host})" * (
            owner.host != socket.gethostname()
        )
    why = "stop the run first: this saves a checkpoint"
    return UsageError(f"run {directory.name!r} is still running", why=why, fix=fix)


def _read_owner(directory: Path) -> _Owner | None:
    try:
        return msgspec.json.decode((directory / LOCK_FILE).read_bytes(), type=_Owner)
    except (OSError, msgspec.DecodeError):
        return None


def _process_start_time_s(pid: int) -> float:
    """Returns when a process was started, in seconds since 1970; 0 if it has ended."""
    import psutil  # imported here, because the import is slow

    try:
        return float(psutil.Process(pid).create_time())
    except psutil.Error:
        return 0.0
