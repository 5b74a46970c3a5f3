"""Isolates a forked copy of a worker, so that the script changes nothing outside of that process.

What the copy has inherited becomes private or leads to a dead end. A copy that is about to do what cannot be isolated,
such as sending a request, exits and gives the reason.
"""

from __future__ import annotations

import atexit
import os
import socket
import stat
import sys
import tempfile
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from torch.utils.data import _utils

from paceline.core.process.run_in_fork import ScriptFork, give_up
from paceline.extensions.first_step.inherited import descriptors, is_file, reopen_files, unshare_mappings
from paceline.system.filesystem_sandbox import cover_all, forbid_tcp, write_only_in

NOT_ISOLATED = "a copy of the worker cannot be isolated"
# Copies may connect to row servers, where they only read.
_ROW_SOCKETS = "paceline.extensions.embeddings.servers.server_sockets"


def cut_off(copy: ScriptFork, *, writes: bool, reads_rows: bool) -> None:
    """Isolates this forked process, or ends it with the reason why that is impossible.

    ``writes``: True if the process may write files, of which only it sees the changes. Otherwise it may write only in
    its own folder. ``reads_rows``: True if it needs row servers, which may be on other hosts.
    """
    try:
        _close_streams(copy.pipe)
        unshare_mappings()
        reopen_files()
        _protect_files(copy.directory, writes=writes)
    except OSError as error:
        give_up(f"{NOT_ISOLATED}: {error.strerror}")
    # Otherwise a DataLoader iterator that is dropped in this fork would stop the real worker's loader processes.
    _utils.python_exit_status = True
    atexit.register(_end_script)  # runs first, so the script's own exit handlers do not run
    sys.addaudithook(partial(_refuse, may_start_programs=not reads_rows and forbid_tcp()))


def give_up_for(error: BaseException) -> NoReturn:
    """Ends this copy, with an exception of the script as the reason."""
    text = f"{type(error).__name__}: {error}".splitlines()[0].removesuffix(": ")
    give_up(f"a copy of the script raised {text}")


def _close_streams(kept: int) -> None:
    """Redirects the output, sockets, pipes and devices to dead ends, except for the descriptor ``kept``. Reading one
    could take input or batches that are meant for the real worker.
    """
    inherited = descriptors()
    null, (near, far) = os.open(os.devnull, os.O_RDWR), socket.socketpair()
    for number, status in inherited.items():
        if stat.S_ISSOCK(status.st_mode):
            os.dup2(near.fileno(), number)
        elif number in (1, 2) or not (number == kept or is_file(status)):
            os.dup2(null, number)
    for end in (near, far):
        end.detach()  # keeps the descriptor open after the socket object is freed


def _protect_files(directory: str, *, writes: bool) -> None:
    os.environ["TMPDIR"] = tempfile.tempdir = directory
    if not writes:
        with suppress(OSError):  # without Landlock, overlays protect the files
            write_only_in([directory, "/dev", "/proc"])
            return
    current, home = os.getcwd(), os.path.realpath(os.path.expanduser("~"))
    os.mkdir(f"{directory}/run")
    try:
        cover_all(Path(directory), {path for path in (current, home) if os.path.isdir(path)})
    except OSError as error:
        lacks = "no overlay mounts" if writes else "neither Landlock nor overlay mounts"
        raise OSError(error.errno, f"this system allows {lacks} ({error.strerror})") from None
    os.chdir(current)


def _end_script() -> NoReturn:
    error = sys.exception() or getattr(sys, "last_value", None)
    if error is not None:
        give_up_for(error)
    give_up("the script ended without an optimizer step")


def _refuse(event: str, args: tuple[Any, ...], *, may_start_programs: bool) -> None:
    """Audit hook that ends the copy before the script acts on something outside of it."""
    match event:
        case "socket.connect" | "socket.sendto" | "socket.sendmsg" if args[1] is not None:
            if all(
                frame.f_globals.get("__name__") != _ROW_SOCKETS for frame, _ in traceback.walk_stack(sys._getframe())
            ):
                give_up(f"the script connects to {args[1]!r} before its step, and a copy must not repeat that")
        case "subprocess.Popen" | "os.system" | "os.exec" | "os.posix_spawn" if not may_start_programs:
            give_up("the script starts a program before its step, and a copy must not repeat that")
        case "os.kill" | "os.killpg" if args[1] and args[0] != os.getpid():
            give_up("the script signals a process before its step, and a copy must not repeat that")
        case "open" if not isinstance(args[0], int) and _is_unprotected(os.fsdecode(args[0]), args[2]):
            give_up(f"the script opens {os.fsdecode(args[0])} before its step, which a copy cannot keep to itself")


def _is_unprotected(path: str, flags: int) -> bool:
    """True for a named pipe, and for writing in /dev/shm, which stays writable since semaphores need it."""
    if flags & os.O_ACCMODE and os.path.realpath(path).startswith("/dev/shm/"):
        return True
    with suppress(OSError, ValueError):
        return stat.S_ISFIFO(os.stat(path).st_mode)
    return False
