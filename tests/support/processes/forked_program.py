"""Runs a Python command line in a process that the fork server has forked, as a new interpreter would."""

from __future__ import annotations

import atexit
import builtins
import fcntl
import gc
import io
import os
import runpy
import signal
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import NoReturn

_ARG_START = 45  # index in /proc/self/stat, after the name; arg_end, env_start and env_end follow


def set_argv_and_environ(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Sets ``os.environ``, and overwrites what /proc/PID/cmdline and /proc/PID/environ show."""
    os.environ.clear()
    os.environ.update(environment)
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    bounds = [int(field) for field in fields[_ARG_START : _ARG_START + 4]]
    variables = [f"{name}={value}" for name, value in environment.items()]
    with open("/proc/self/mem", "r+b", buffering=0) as memory:
        for words, (start, stop) in ((command, bounds[:2]), (variables, bounds[2:])):
            text = b"\0".join(map(os.fsencode, words))[: stop - start - 1]
            os.pwrite(memory.fileno(), text.ljust(stop - start, b"\0"), start)


def renumber_descriptors(descriptors: Mapping[int, int], keep: int) -> int:
    """Renumbers open file descriptors with ``dup2``. ``descriptors``: new number -> current number. ``keep``: one more
    descriptor that must stay open; returns its new number."""
    above = max(*descriptors, *descriptors.values(), keep) + 1
    moved = {}
    for number in (*descriptors.values(), keep):
        moved[number] = fcntl.fcntl(number, fcntl.F_DUPFD_CLOEXEC, above)
        os.close(number)
    for target, source in descriptors.items():
        os.dup2(moved[source], target)
        os.close(moved[source])
    return moved[keep]


def run(command: Sequence[str]) -> NoReturn:
    """Runs ``python [-u] SCRIPT``, ``python [-u] -m MODULE`` or ``python -P -c CODE``, and exits as Python would."""
    words = list(command[2:] if command[1] == "-u" else command[1:])
    sys.orig_argv = list(command)
    _open_streams(is_buffered=command[1] != "-u" and not os.environ.get("PYTHONUNBUFFERED"))
    _forget_server_state()
    server_main, main = sys.modules["__main__"], ModuleType("__main__")  # noqa: F841  its frame is still running
    sys.modules["__main__"], main.__builtins__ = main, builtins
    code, is_interrupted = 0, False
    try:
        if words[0] == "-m":
            sys.argv = ["-m", *words[2:]]
            sys.path.insert(0, os.getcwd())
            runpy._run_module_as_main(words[1])
        elif words[0] == "-P":
            sys.argv = ["-c", *words[3:]]
            exec(compile(words[2], "<string>", "exec"), vars(main))
        else:
            sys.argv, main.__file__ = words, os.path.abspath(words[0])
            main.__loader__ = SourceFileLoader("__main__", main.__file__)
            sys.path.insert(0, os.path.dirname(os.path.realpath(words[0])))
            exec(compile(Path(words[0]).read_bytes(), main.__file__, "exec", dont_inherit=True), vars(main))
    except SystemExit as end:
        code = end.code or 0
        if not isinstance(code, int):
            print(code, file=sys.stderr)
            code = 1
    except BaseException as error:  # noqa: BLE001  the outermost line of the program
        error.__traceback__ = error.__traceback__.tb_next
        sys.last_type, sys.last_value, sys.last_traceback = type(error), error, error.__traceback__
        sys.excepthook(type(error), error, error.__traceback__)
        code, is_interrupted = 1, isinstance(error, KeyboardInterrupt)
    try:
        _finalize(main)
    finally:
        if is_interrupted:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        os._exit(code & 0xFF)


def _open_streams(*, is_buffered: bool) -> None:
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        raw = open(number, "wb" if number else "rb", -1 if is_buffered or not number else 0, closefd=False)  # noqa: SIM115
        by_line = is_buffered and (number == 2 or raw.isatty())
        new = io.TextIOWrapper(raw, old.encoding, old.errors, "\n", by_line, write_through=not is_buffered)
        new.mode = old.mode
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _forget_server_state() -> None:
    """Draws new random seeds, and reads the variables that the server has read from its own environment."""
    import numpy
    import torch

    numpy.random.seed()
    torch.default_generator.seed()
    torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    tempfile.tempdir = None


def _finalize(main: ModuleType) -> None:
    """Joins threads, runs atexit handlers and flushes files. Skips Python's module teardown, slow with torch."""
    threading._shutdown()
    atexit._run_exitfuncs()
    vars(main).clear()  # closes the files that the script has left open
    gc.collect()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
