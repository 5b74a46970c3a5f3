"""Isolates a forked copy of a worker, so that the script changes nothing outside of that process.

The fork has already lost what it inherited (``system/unshare_resources.py``). This module restricts what it opens anew.
Before an action that cannot be isolated, such as sending a request, the copy exits and reports the reason.
"""

from __future__ import annotations

import atexit
import os
import stat
import sys
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from paceline.core.patches import patch_list
from paceline.core.process.run_in_fork import ScriptFork, exit_fork_with_reason, exit_if_isolation_fails
from paceline.system.file_io import WRITE_FLAGS
from paceline.system.filesystem_sandbox import forbid_tcp, mount_overlays, restrict_writes

# A forked copy may connect to the embedding servers, since its ``EmbeddingClient`` sends only reads.
_EMBEDDING_SOCKETS_MODULE = "paceline.extensions.embeddings.servers.server_sockets"


def isolate_fork(fork: ScriptFork, *, allow_writes: bool, uses_embedding_servers: bool) -> None:
    """Isolates this forked process. If that is impossible, exits and reports the reason.

    ``allow_writes``: True if the process may write files; its changes stay invisible to other processes. Otherwise
    it may write only in its own directory. ``uses_embedding_servers``: True if it needs embedding servers, which may be
    on other hosts.
    """
    with exit_if_isolation_fails():
        _isolate_file_writes(fork.scratch_directory, allow_writes=allow_writes)
    # Otherwise a DataLoader iterator that is dropped in this fork would stop the real worker's loader processes.
    patch_list.ISOLATED_COPY.replace("python_exit_status", True)
    atexit.register(_exit_fork_at_script_end)  # runs first, so the script's own exit handlers do not run
    patch_list.ISOLATED_COPY.register(
        "addaudithook",
        partial(_exit_on_external_side_effect, may_start_programs=not uses_embedding_servers and forbid_tcp()),
    )


def exit_fork_with_error(error: BaseException) -> NoReturn:
    """Exits this forked copy, and reports the script's exception as the reason."""
    text = f"{type(error).__name__}: {error}".splitlines()[0].removesuffix(": ")
    exit_fork_with_reason(f"a copy of the script raised {text}")


def _isolate_file_writes(directory: str, *, allow_writes: bool) -> None:
    os.environ["TMPDIR"] = directory
    patch_list.ISOLATED_COPY.replace("tempdir", directory)
    if not allow_writes:
        with suppress(OSError):  # without Landlock, overlays protect the files
            restrict_writes([directory, "/dev", "/proc"])
            return
    current = os.getcwd()
    home = os.path.realpath(os.path.expanduser("~"))
    os.mkdir(f"{directory}/run")
    try:
        mount_overlays(Path(directory), {path for path in (current, home) if os.path.isdir(path)})
    except OSError as error:
        missing_features = "no overlay mounts" if allow_writes else "neither Landlock nor overlay mounts"
        raise OSError(error.errno, f"this system allows {missing_features} ({error.strerror})") from None
    os.chdir(current)


def _exit_fork_at_script_end() -> NoReturn:
    error = sys.exception() or getattr(sys, "last_value", None)
    if error is not None:
        exit_fork_with_error(error)
    exit_fork_with_reason("the script ended without an optimizer step")


def _exit_on_external_side_effect(event: str, args: tuple[Any, ...], *, may_start_programs: bool) -> None:
    """Audit hook that exits the forked copy before the script can cause a side effect outside this process."""
    match event:
        case "socket.connect" | "socket.sendto" | "socket.sendmsg" if args[1] is not None:
            if all(
                frame.f_globals.get("__name__") != _EMBEDDING_SOCKETS_MODULE
                for frame, _ in traceback.walk_stack(sys._getframe())
            ):
                exit_fork_with_reason(
                    f"the script connects to {args[1]!r} before its step, and a copy must not repeat that"
                )
        case "subprocess.Popen" | "os.system" | "os.exec" | "os.posix_spawn" if not may_start_programs:
            exit_fork_with_reason("the script starts a program before its step, and a copy must not repeat that")
        case "os.kill" | "os.killpg" if args[1] and args[0] != os.getpid():
            exit_fork_with_reason("the script signals a process before its step, and a copy must not repeat that")
        case "open" if not isinstance(args[0], int) and _is_fifo_or_shm_write(os.fsdecode(args[0]), args[2]):
            exit_fork_with_reason(
                f"the script opens {os.fsdecode(args[0])} before its step, which a copy cannot keep to itself"
            )


def _is_fifo_or_shm_write(path: str, flags: int) -> bool:
    """True for a named pipe, or a write to shared memory. /dev/shm stays writable, since semaphores need it."""
    if flags & WRITE_FLAGS and os.path.realpath(path).startswith(("/dev/shm/", "/memfd:")):
        return True
    with suppress(OSError, ValueError):
        return stat.S_ISFIFO(os.stat(path).st_mode)
    return False
