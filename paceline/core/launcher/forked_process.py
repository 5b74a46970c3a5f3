"""Runs a forked process: a worker, a parameter server, or a process of another data owner (a "party")."""

from __future__ import annotations

import atexit
import contextlib
import errno
import importlib
import io
import multiprocessing.process
import multiprocessing.spawn
import multiprocessing.util
import os
import signal
import socket
import sys
import threading
import traceback
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec
import torch

from paceline.core.advice.unwrapped_optimizers import watch_for_no_wrap
from paceline.core.data.seeds import seed_all
from paceline.core.exchange.parameter_server import serve
from paceline.core.launcher.last_checkpoint import save_after
from paceline.core.memory.channel import Channel, Closed
from paceline.core.memory.run_state import Aborted
from paceline.core.process import context as contexts
from paceline.core.process import main_module, table_scalings
from paceline.core.process.context import Context
from paceline.core.process.devices import take_own
from paceline.core.process.loader_processes import keep_loaders
from paceline.core.process.process_config import ProcessConfig
from paceline.core.process.script_signals import SigtermHandler, keep_handlers
from paceline.core.process.snapshot_reads import read_from
from paceline.core.process.user_traceback import user_traceback
from paceline.core.variables.script_files import follow_from_first_line
from paceline.core.worker.file_write_tracker import share_files
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.script_errors import explained
from paceline.core.worker.worker import Worker
from paceline.errors import PacelineError
from paceline.protocol import messages
from paceline.system.prctl import die_with, name_process

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from paceline.core.process.standard_input import StandardInput  # imports fcntl, which Windows lacks


@dataclass(frozen=True)
class ForkArguments:
    """The arguments of a forked process.

    ``told``: ``setup``, encoded as msgpack. ``descriptors``: file descriptors of the socket to the launcher, the shared
    status memory and the log. ``payload``: file descriptor of the pickled function to run, or of the pipe that reports
    which remote processes connect.
    """

    context: Context
    setup: ProcessConfig
    told: bytes
    descriptors: tuple[int, ...]
    payload: int | None


def main(
    role: str, rank: int, setup: bytes, descriptors: tuple[int, ...], parent: int, given: StandardInput
) -> NoReturn:
    """Runs a forked worker or server, then exits. ``descriptors``: the files that ``ForkArguments`` lists."""
    status, leave = 1, os._exit
    try:
        die_with(parent)
        _write_to(descriptors[2])
        known = msgspec.msgpack.decode(setup, type=ProcessConfig)
        name_process(f"paceline:{role[0]}{rank}", known.command)
        torch.set_num_threads(known.threads)
        context = Context.of(known, role, rank, Channel(socket.socket(fileno=descriptors[0])), descriptors[1])
        run_state = context.run_state
        if role == "worker" and role not in known.roles:
            # Undoes SIG_IGN, inherited by the fork.
            signal.signal(signal.SIGTERM, SigtermHandler(lambda: run_state.interrupt))
        if role != "party":
            run_state.register_process(rank if role == "worker" else run_state.workers + rank)
        contexts.current = context
        table_scalings.take_up(known.scalings)
        given.open(rank, lambda: run_state.interrupt, partial(_say_that_it_asks, context))
        payload = descriptors[3] if len(descriptors) > 3 else None
        status = _guarded(ForkArguments(context, known, setup, descriptors[:3], payload))
    except BaseException:  # noqa: BLE001  the outermost line
        traceback.print_exc()
    finally:
        with contextlib.suppress(BaseException):  # ignores a closed pipe
            sys.stdout.flush()
            sys.stderr.flush()
        leave(status)


def _live(forked: ForkArguments) -> None:
    context = forked.context
    read_from(
        forked.setup.files,
        context.directory,
        context.called,
        lambda text: context.channel.send(messages.UserNotice(text)),
    )
    its = forked.setup.roles.get(context.role)
    if its is not None:
        module, _, name = its.function.partition(":")
        getattr(importlib.import_module(module), name)(forked)
    elif context.role == "server":
        import_as_workers(forked.setup)
        serve(context)
    else:
        _work(forked)


def _work(forked: ForkArguments) -> None:
    context, known = forked.context, forked.setup
    seed_all(context.job.seed)  # so scripts without seeds start with the same model on all workers
    _hear_exit(context)
    take_own(context.rank * context.job.stages, known.script, known.args)
    share_files(context)
    follow_from_first_line(context)
    keep_handlers()
    keep_loaders()
    if context.rank == 0:
        watch_for_no_wrap(known.files, lambda text: context.channel.send(messages.UserNotice(text)))
    try:
        run_program(forked)
    except SystemExit as end:
        if end.code not in (None, 0):
            if isinstance(end.code, str):
                sys.stderr.write(end.code + "\n")
            _save_after(end)
            tell_exit(context, end.code)
            raise
    end_of_program()
    _finish(context)


def run_program(forked: ForkArguments) -> None:
    """Runs the user's script or function. If the script forks, the child process exits here instead of returning, since
    only the worker itself may report the script's end.
    """
    known, worker = forked.setup, os.getpid()
    try:
        if known.call is not None:
            assert forked.payload is not None
            _call(forked.context.rank, known.call, forked.payload)
        else:
            main_module.run(known.script, known.args)
    finally:
        if os.getpid() != worker:
            _end_fork(sys.exception())


def _end_fork(error: BaseException | None) -> NoReturn:
    """Ends a process that the script has forked, with the exit status that Python would give it."""
    code = error.code if isinstance(error, SystemExit) else None if error is None else 1
    try:
        if error is not None and not isinstance(error, SystemExit):
            traceback.print_exception(error)
        elif code is not None and not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
        own = {child for child in multiprocessing.process._children if child._parent_pid == os.getpid()}  # type: ignore[attr-defined]
        # Keep only this fork's own children, or its exit handlers would end the worker's child processes.
        multiprocessing.process._children = own  # type: ignore[attr-defined]
        end_of_program()
        sys.stdout.flush()
    finally:
        os._exit(0 if code is None else code & 0xFF if isinstance(code, int) else 1)


def tell_exit(context: Context, code: object) -> None:
    """Reports to the launcher that the script has exited with an error code."""
    what = f"worker {context.rank}: the script exited with {code!r}"
    status = code & 0xFF if isinstance(code, int) else 1  # the exit status that ``python`` would have
    context.channel.send(messages.Failed("ScriptError", what, exit_code=status))


def _hear_exit(context: Context) -> None:
    """Makes ``os._exit`` report the script's end to the launcher, which would otherwise see a crash. Some scripts call
    ``os._exit`` because their threads hang."""
    leave, worker = os._exit, os.getpid()

    def leave_in_words(status: int) -> NoReturn:
        if os.getpid() == worker and threading.current_thread() is threading.main_thread():
            with contextlib.suppress(Aborted, Closed):
                tell_exit(context, status) if status else _finish(context)
        leave(status)

    os._exit = leave_in_words


def import_as_workers(known: ProcessConfig) -> None:
    """Sets ``sys.path`` as workers have it, so that a parameter server can import the script's optimizer class."""
    if known.call is not None:
        sys.path[:] = known.call["sys_path"]
    else:
        sys.path.insert(0, main_module.import_directory(known.script))


def _finish(context: Context) -> None:
    """Reports to the launcher that the script has ended, even if the script never called ``paceline.init``."""
    (contexts.worker or LocalRuntime(context)).finish()


def _call(rank: int, main: dict[str, Any], payload: int) -> None:
    """Imports the user's main module, then calls the function that the user has passed to ``paceline.launch``."""
    from multiprocessing.reduction import ForkingPickler

    contexts.importing_main = True
    multiprocessing.spawn.prepare(main)
    contexts.importing_main = False
    # Unpickling is safe: only the launching program and its child processes have the file ``payload``
    # (docs/design/links-and-security.md). os.pread does not move the file position, which all workers share.
    function, args = ForkingPickler.loads(os.pread(payload, os.fstat(payload).st_size, 0))
    function(rank, *args)


def end_of_program() -> None:
    """Joins threads and child processes and runs atexit functions, as Python does after a script."""
    threading._shutdown()  # type: ignore[attr-defined]
    multiprocessing.util._exit_function()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()


def _guarded(forked: ForkArguments) -> int:
    """Runs the code of this process's role. Reports an error to the launcher. Returns the process's exit status."""
    context = forked.context
    try:
        _live(forked)
        return 0
    except (Aborted, Closed):
        _tell_rest()
        return 75
    except KeyboardInterrupt:
        with contextlib.suppress(Closed):
            context.channel.send(messages.Ended(messages.INTERRUPTED))
            _finish(context)
        end_of_program()
        return 0
    except SystemExit:
        return 1
    except PacelineError as error:
        failure = messages.Failed.of(error)
    except BaseException as error:  # noqa: BLE001  the outermost line of the user's script
        text = user_traceback(error)
        # Takes the line with the error's type and message. A SyntaxError has indented source lines before that line.
        line = next(line for line in "".join(traceback.format_exception_only(error)).splitlines() if line[:1] != " ")
        failure = messages.Failed("ScriptError", f"{context.called} raised {line}", traceback=text)
        if (runtime := _runtime()) is not None:
            failure = explained(failure, runtime)
        _save_after(error)
    _tell_rest()
    with contextlib.suppress(Closed):
        context.channel.send(failure)
    return 1


def _save_after(error: BaseException) -> None:
    if (runtime := _runtime()) is not None:
        save_after(error, runtime)


def _runtime() -> LocalRuntime | None:
    """Returns the object that runs this worker's steps and epochs. Returns None until the script calls
    ``paceline.init``, or if that object is in another process.
    """
    runtime = contexts.worker.runtime if isinstance(contexts.worker, Worker) else None
    return runtime if isinstance(runtime, LocalRuntime) else None


def _tell_rest() -> None:
    """Sends the metrics of the worker's last steps to the launcher, even if the launcher has stopped the run."""
    with contextlib.suppress(Aborted):
        if contexts.worker is not None:
            contexts.worker.flush_metrics()


def _say_that_it_asks(context: Context) -> None:
    worker = f"worker {context.rank}"
    log = f"logs/worker-{context.rank}.log"
    text = f"{worker} waits for input from the terminal; its question is at the end of {log}"
    context.channel.send(messages.UserNotice(text))


class WorkerLog(io.FileIO):
    """A worker's log file. Drops output while the disk is full, so that a failed ``print`` does not end the script."""

    def write(self, data: ReadableBuffer) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            return memoryview(data).nbytes


def _write_to(log: int) -> None:
    """Redirects stdout and stderr to the file descriptor ``log``. The old stream objects stay alive in
    ``sys.__stdout__`` and ``sys.__stderr__``, so they do not close the descriptors.
    """
    os.dup2(log, 1)
    os.dup2(log, 2)
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        old = getattr(sys, name)
        raw = WorkerLog(descriptor, "w", closefd=False)
        new = io.TextIOWrapper(io.BufferedWriter(raw), old.encoding, old.errors, line_buffering=True)
        setattr(sys, name, new)
