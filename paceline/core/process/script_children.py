"""Ends the processes that a script starts: a fork at the script's end, and all of them when their worker dies."""

from __future__ import annotations

import atexit
import multiprocessing.process
import multiprocessing.util
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

from paceline.core.patches import patch_list
from paceline.core.process.worker_signals import JOB_SIGNALS
from paceline.system.group_kill import kill_group_on_death

# DataLoader workers exit if multiprocessing's forkserver dies, so it must ignore SIGTERM and the other job signals.
# Each process that it forks gets the original handlers back.
_IGNORE_JOB_SIGNALS = f"""
import os, signal
ignore = lambda *_: None
handlers = {{each: signal.signal(each, ignore) for each in {[int(each) for each in JOB_SIGNALS]}}}
restore = lambda: [signal.signal(each, old) for each, old in handlers.items() if signal.getsignal(each) is ignore]
os.register_at_fork(after_in_child=restore)
"""
# multiprocessing starts its helpers with ``python -c CODE``. Each key identifies a helper by a substring of CODE
# (CPython 3.13 to 3.15), and the value is prepended to CODE.
_SETUP_CODE_BY_HELPER = {
    "from multiprocessing.resource_tracker import main": "import os; os.setpgid(0, 0); ",
    "from multiprocessing.forkserver import main": _IGNORE_JOB_SIGNALS,
}


def kill_children_on_death() -> None:
    """Has the script's processes killed when this process dies, except for Python's resource tracker."""
    kill_group_on_death()
    patch_list.MULTIPROCESSING_HELPERS.wrap("spawnv_passfds", _spawn_with_setup_code)


def _spawn_with_setup_code(spawn: Callable[..., int], path: Any, args: Sequence[Any], passfds: Any) -> int:
    if "-c" in args:
        index = args.index("-c") + 1
        setup = "".join(text for code, text in _SETUP_CODE_BY_HELPER.items() if code in args[index])
        args = [*args[:index], setup + args[index], *args[index + 1 :]]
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
