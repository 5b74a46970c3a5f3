"""Ends the processes that a script starts: a fork at the script's end, and all of them when their worker dies."""

from __future__ import annotations

import atexit
import multiprocessing.process
import multiprocessing.util
import os
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

from paceline.core.patches import patch_list
from paceline.system.process_memory import read_memory_stats
from paceline.system.signals import cancel_kill_on_peer_close, kill_on_peer_close

_TRACKER_CODE_PREFIX = "from multiprocessing.resource_tracker import main"  # CPython 3.11 to 3.14
# Waits in the background, and kills its process group if its input ends without a line.
_GROUP_KILLER = "trap '' INT TERM HUP USR1 USR2; exec 3<&0; (read line <&3 || kill -9 0) &"
_socket_pair_fds: list[int] = []  # not socket objects, which Python would close before the process has exited


def kill_children_on_death() -> None:
    """Makes this process lead a process group, which the kernel kills when this process ends, even by SIGKILL.

    This process holds both ends of a socket pair. When the kernel closes the first, the other signals the group.
    So no process has to watch the worker, whose parent may be torchrun or Ray. Only in gVisor, a shell does.
    """
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    _socket_pair_fds.extend(end.detach() for end in socket.socketpair())
    if _is_gvisor():
        subprocess.run(
            ["/bin/sh", "-c", _GROUP_KILLER],
            stdin=_socket_pair_fds[0],
            check=False,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
    else:
        for fd in _socket_pair_fds:
            kill_on_peer_close(fd, -os.getpid())
    os.register_at_fork(after_in_child=_close_socket_pair)
    patch_list.DETACHED_RESOURCE_TRACKER.wrap("spawnv_passfds", _spawn_with_detached_tracker)


def keep_children_after_exit() -> None:
    """Lets the programs that a finished script has left running outlive it, as under ``python``."""
    for fd in _socket_pair_fds:
        cancel_kill_on_peer_close(fd)
    if _socket_pair_fds and _is_gvisor():
        os.write(_socket_pair_fds[1], b"keep\n")


def _is_gvisor() -> bool:
    """gVisor signals only a group's first process when a socket closes. It is the one kernel that lacks VmHWM."""
    stats = read_memory_stats()
    return bool(stats) and "VmHWM" not in stats


def _close_socket_pair() -> None:
    while _socket_pair_fds:
        os.close(_socket_pair_fds.pop())


def _spawn_with_detached_tracker(spawn: Callable[..., int], path: Any, args: Sequence[Any], passfds: Any) -> int:
    if str(args[-1]).startswith(_TRACKER_CODE_PREFIX):
        args = [*args[:-1], f"import os; os.setpgid(0, 0); {args[-1]}"]
    return spawn(path, args, passfds)


@contextmanager
def exit_forks_at_end() -> Iterator[None]:
    """Exits a process that was forked within the block when it leaves the block, since only the worker itself may
    report the script's end."""
    worker_pid = os.getpid()
    try:
        yield
    finally:
        if os.getpid() != worker_pid:
            _exit_fork(sys.exception())


def _exit_fork(error: BaseException | None) -> NoReturn:
    """Ends a process that the script has forked, with the exit status that Python would give it."""
    code = error.code if isinstance(error, SystemExit) else None if error is None else 1
    try:
        if error is not None and not isinstance(error, SystemExit):
            traceback.print_exception(error)
        elif code is not None and not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
        children = {child for child in multiprocessing.process._children if child._parent_pid == os.getpid()}  # type: ignore[attr-defined]
        # Forget the inherited child processes, or this fork's exit handlers would end the worker's children.
        patch_list.FORKED_CHILDREN.replace("_children", children)
        run_exit_handlers()
        sys.stdout.flush()
    finally:
        os._exit(0 if code is None else code & 0xFF if isinstance(code, int) else 1)


def run_exit_handlers() -> None:
    """Joins threads and child processes and runs atexit functions, as Python does after a script."""
    threading._shutdown()  # type: ignore[attr-defined]
    multiprocessing.util._exit_function()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
