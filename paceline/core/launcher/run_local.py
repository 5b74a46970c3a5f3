"""Runs a job on this machine, for ``paceline run``, ``paceline.launch`` and others.

The launcher runs in a thread (``launcher.py``). The calling thread prints progress, so a stopped terminal does not stop
the launcher. If this process is killed, the kernel also kills all workers and servers.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TypeAlias

from paceline import config_file, errors, events
from paceline.config import NEVER, Job
from paceline.core.checkpoint.checkpoints import Checkpoints, LoadedCheckpoint
from paceline.core.checkpoint.saved_scalings import first_scalings
from paceline.core.checkpoint.sync_mode_conversion import counted_for
from paceline.core.epochs.data_position import trained_before
from paceline.core.launcher import resume_from
from paceline.core.launcher.interrupts import Interrupts
from paceline.core.launcher.job_control import paused_together
from paceline.core.launcher.launcher import Launcher
from paceline.core.launcher.merge_traces import merge_traces
from paceline.core.launcher.recorder import new_directory
from paceline.core.launcher.reporter import RecordQueue, UserReports
from paceline.core.launcher.run_files import begins_in, overwrite
from paceline.core.memory.channel import Channel
from paceline.core.memory.run_state import RunState
from paceline.core.process.entrypoint import GROUP, PARTIES, ROWS, SERVERS, LaunchedFunction, Script
from paceline.core.process.file_snapshot import FileSnapshot, take_snapshot
from paceline.core.process.process_config import ProcessConfig, Role, encode_job
from paceline.core.variables import variable_files
from paceline.protocol import messages
from paceline.run_lock import locked
from paceline.system import allocator, segment
from paceline.system.machine_limits import usable_cores
from paceline.system.spawn import python_command
from paceline.system.system_calls import memfd_create

_GRACE_S = 2.0  # how long the process that forks workers may take to exit


# Returns the functions that workers or servers run instead of the default ones. The ExitStack is closed after the run.
Roles: TypeAlias = Callable[[Job, contextlib.ExitStack], Mapping[str, Role]]


def run_local(
    job: Job,
    program: Script | LaunchedFunction,
    *,
    watch: Callable[[events.Record], None],
    argv: Sequence[str] = (),
    resume: LoadedCheckpoint | None = None,
    asked: Job | None = None,
    roles: Roles = lambda job, opened: {},
    report: int | None = None,
    directory: Path | None = None,
    files: FileSnapshot | None = None,
) -> events.Summary:
    """Runs ``program`` with ``job.workers`` workers on this machine, and blocks until all processes have ended.

    ``resume``: continue from this checkpoint, in the directory of the run that wrote it. ``asked``: the job as the user
    specified it, if ``job`` was adapted to the machine. ``watch``: called in this thread with each progress record.
    ``report``: a pipe that tells the caller which remote processes connect. ``directory``: the run's directory, if the
    caller has created it. ``files``: the snapshot of the user's files, if the caller has taken it.

    If the run fails, raises a PacelineError after all processes have ended, such as ScriptError with the user's
    traceback.
    """
    script, args = ("", ()) if isinstance(program, LaunchedFunction) else (str(program.path), program.args)
    if not sys.platform.startswith("linux"):
        fix = shlex.join(["python", script or "SCRIPT", *args])
        raise errors.HostError(f"several workers need Linux; this is {sys.platform}", fix=fix)
    if isinstance(program, LaunchedFunction) and job.saves_by_itself:
        job = replace(job, checkpoint_every=NEVER)  # `paceline resume` starts scripts, not functions
    directory = directory or (new_directory(job) if resume is None else resume.path.parent.parent)
    records: RecordQueue
    interrupts, before, records = Interrupts(), _modified_ns(job.leave), SimpleQueue()
    with interrupts.counted(), contextlib.ExitStack() as opened:  # Ctrl-C stops the workers, and raises nothing here
        with begins_in(directory):
            opened.enter_context(locked(directory))
            for left in (SERVERS, PARTIES, ROWS):  # folders left by the run that is resumed
                shutil.rmtree(directory / left, ignore_errors=True)
            opened.callback(shutil.rmtree, directory / ROWS, ignore_errors=True)
            for address in directory.glob(f"{GROUP}*"):  # else process groups would read addresses of dead workers
                address.unlink()
            resume_from.rewind_variables(directory, resume)
            (directory / "logs").mkdir(exist_ok=True)
            # If this run is killed, the old summary would make it look finished.
            (directory / "summary.json").unlink(missing_ok=True)
            overwrite(directory / "config.toml", config_file.dump(asked or job, script or None, args).encode())
        documents = resume.documents if resume is not None else None
        if documents is not None:
            documents = documents | {"state": counted_for(job.pace, documents["state"])}
        setup = ProcessConfig(
            job=encode_job(job),
            directory=str(directory.resolve()),
            threads=job.threads_at_home(usable_cores(), job.workers),
            script=script,
            args=args,
            call=program.main if isinstance(program, LaunchedFunction) else None,
            resume=str(resume.path.resolve()) if resume is not None else "",
            trained=trained_before(documents["state"], job) if documents is not None else (),
            roles=dict(roles(job, opened)),
            scalings=first_scalings(job.begin_with, documents),
            files=files or take_snapshot(program),
        )
        payload = _payload(program) if isinstance(program, LaunchedFunction) else report
        if payload is not None:
            opened.callback(os.close, payload)
        run_state = RunState.create(job.workers, job.servers, places=(job.places, job.server_places))
        opened.callback(os.close, run_state)
        if documents is not None:
            resume_from.fill_run_state(documents["state"], RunState(segment.attach(run_state)), job)
        forkserver, channel = _start_forkserver(setup.threads, hash_seed(job, resume))
        opened.callback(_await_end, forkserver)
        opened.callback(channel.close)
        opened.enter_context(paused_together(forkserver.pid))
        with begins_in(directory):
            # Set up the run's files now, while the process that forks workers is still importing torch.
            reports = UserReports(job, setup, directory, argv, records, documents)
        descriptors = (run_state,) if payload is None else (run_state, payload)
        launcher = Launcher(setup, reports, forkserver, channel, descriptors, interrupts)
        failure = _watched(launcher, records, watch)
    if job.profile:
        merge_traces(directory)
    if failure is not None:
        raise _error(failure, interrupts.by, directory)
    if job.leave is not None and _modified_ns(job.leave) == before:
        raise errors.HostError(
            f"no worker has written the trained weights to {job.leave}",
            why="the last worker was killed before it wrote the weights, or run.wrap was called without a model",
        )
    shutil.rmtree(directory / variable_files.DIRECTORY, ignore_errors=True)
    if not job.keeps_checkpoints:
        Checkpoints(directory).clear_unless_needed()
    assert reports.summary is not None
    return reports.summary


def _modified_ns(path: str | None) -> int | None:
    try:
        return os.stat(path).st_mtime_ns if path is not None else None
    except OSError:
        return None


def _watched(
    launcher: Launcher, records: RecordQueue, watch: Callable[[events.Record], None]
) -> messages.Failed | None:
    """Runs the launcher in a new thread. Meanwhile calls ``watch`` with each progress record in this thread."""
    with ThreadPoolExecutor(1, "paceline launcher") as thread:
        ended = thread.submit(launcher.run)
        ended.add_done_callback(lambda _: records.put(None))
        try:
            while (record := _next_record(records)) is not None:
                watch(record)
        except BaseException as error:  # raised by ``watch``, for example because of a closed pipe
            launcher.abandon(repr(error))
            raise
    return ended.result()


def _next_record(records: RecordQueue) -> events.Record | None:
    """Wakes up now and then: Python runs a signal's handler only in this thread, and a signal that arrives just before
    the wait, or in another thread, does not end the wait."""
    while True:
        with contextlib.suppress(Empty):
            return records.get(timeout=0.25)


def _payload(program: LaunchedFunction) -> int:
    """Returns a file descriptor of memory that contains the pickled function and its arguments."""
    fd = memfd_create("paceline-call")
    with os.fdopen(os.dup(fd), "wb") as file:
        file.write(program.payload)
    return fd


def hash_seed(job: Job, resume: LoadedCheckpoint | None) -> str:
    """Returns the run's PYTHONHASHSEED, which a resumed run keeps. The seed determines the order of strings in a set,
    and some scripts number labels in that order."""
    saved = resume.documents["state"].get("hash_seed") if resume is not None else None
    chosen = saved or os.environ.get("PYTHONHASHSEED")
    return str(job.seed % 2**32) if chosen in (None, "", "random") else str(chosen)


def _start_forkserver(threads: int, hash_seed: str) -> tuple[subprocess.Popen[bytes], Channel]:
    """Starts the process that forks workers, in a new session so that the terminal's Ctrl-C does not reach it."""
    mine, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    variables = {"OMP_NUM_THREADS": str(threads), "OPENBLAS_NUM_THREADS": "1", "PYTHONHASHSEED": hash_seed}
    variables["OMP_PROC_BIND"] = "false"  # else libgomp ties the zygote to one core, which all workers would share
    variables |= allocator.settings(os.environ)
    with its:
        process = subprocess.Popen(
            python_command("paceline.core.launcher.forkserver", "main", its.fileno(), os.getpid()),
            pass_fds=(its.fileno(),),
            stdin=None if sys.__stdin__ is not None else subprocess.DEVNULL,
            start_new_session=True,
            env=os.environ | variables,
        )
    return process, Channel(mine)


def _await_end(forkserver: subprocess.Popen[bytes]) -> None:
    try:
        forkserver.wait(timeout=_GRACE_S)
    except subprocess.TimeoutExpired:
        forkserver.kill()
        forkserver.wait()


def _error(failure: messages.Failed, stopped_by: str, directory: Path) -> errors.PacelineError:
    kind = errors.kind_of(failure.kind)
    fix = failure.fix.replace("tail logs/", f"tail {shlex.quote(str(directory))}/logs/")
    if kind is errors.Interrupted and stopped_by:
        return kind(f"stopped by {stopped_by}", why=failure.why, fix=fix)
    if kind is errors.ScriptError:
        error = errors.ScriptError(failure.what, why=failure.why, fix=fix, traceback=failure.traceback)
        error.exit_code = failure.exit_code or error.exit_code
        return error
    found = kind(failure.what, why=failure.why, fix=fix)
    if isinstance(found, errors.WorkersLost):
        found.stopped_by = stopped_by
    return found
