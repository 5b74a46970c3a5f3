"""Runs a worker, one pipeline stage of a worker, or a parameter server, in a process that Ray or SSH has started.

The worker's output goes to the coordinator over the same link as its other messages, in order. So no output is shown
twice, or after the end of the run.
"""

from __future__ import annotations

import atexit
import os
import socket
import sys
import threading
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch

from paceline.core.advice.unwrapped_optimizers import watch_for_no_wrap
from paceline.core.data.seeds import seed_all
from paceline.core.process import context as contexts
from paceline.core.process import main_module
from paceline.core.process.devices import take_own
from paceline.core.process.snapshot_reads import read_from
from paceline.errors import ConfigError, HostError, PacelineError, ScriptError
from paceline.extensions.layouts.hosts.stage_runner import StagePlace, Stages, StageScript
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.remote.adopted_worker import AdoptedWorker
from paceline.hosts.remote.remote_worker import RemoteWorker
from paceline.hosts.servers.remote_server import be_server
from paceline.network.job_key import JobKey, job_key
from paceline.starters.actor_task import ActorTask
from paceline.starters.coordinator_address import address_towards
from paceline.starters.remote_process import ExitHandler, meet
from paceline.system.prctl import die_with, name_process

_CHUNK = 1 << 15
_CONNECT = timedelta(seconds=30)
_LAST_S = 2.0  # time limit for sending the last output
_OWN_DATA = "with --data own, each machine reads its own files, except for modules"


def main(parent: int, agent: int = -1) -> NoReturn:
    """Runs the worker, pipeline stage or server described on standard input. Ends with process ``parent``.

    ``agent``: file descriptor of the socket on which this machine's agent may request a last checkpoint, or -1.
    """
    die_with(parent)
    task = msgspec.json.decode(sys.stdin.buffer.read(), type=ActorTask)
    endpoint = task.endpoint
    try:
        key = _key(task)
        if task.is_server:
            torch.set_num_threads(task.threads)
            # The script's folder may define the optimizer.
            sys.path.insert(0, main_module.import_directory(task.script))
            read_from(task.files, None, f"server {task.number}")
            be_server(task.number, endpoint.job, (endpoint.host, task.port), key, ends_all=False)
        place = _stage_place(task, key) if task.stages > 1 else None
        if place is not None and place.stage:
            contexts.place = StageScript(place), None
            read_from(task.files, None, f"stage {task.stage} of worker {task.number}")
            _prepare(task, task.seed)
            main_module.run(task.script, task.args)
            sys.exit(0)
        around = Topology(task.hosts, _store(task) if task.store else None)
        worker = meet(task.number, 0, endpoint.job, (endpoint.host, task.port), key, around)
    except PacelineError as error:
        sys.stderr.write(f"error: {error}\n")
        sys.exit(error.exit_code)
    if agent >= 0 and isinstance(worker, RemoteWorker):
        worker.stand_by(socket.socket(fileno=agent), task.files)
    life = ExitHandler(worker, None)
    try:
        stages = None if place is None else Stages(place)
    except PacelineError as error:
        life.report(error)
        sys.exit(error.exit_code)
    # Exit handlers run in reverse order: send the last output, report the worker's end, then end its stages.
    life.begin()
    output = _Output(worker)
    output.begin()
    contexts.place = worker.context if isinstance(worker, AdoptedWorker) else worker.worker, stages
    name_process(f"paceline:w{task.number}", [str(task.script), *task.args])
    why_not = _OWN_DATA if worker.job.data == "own" else ""
    read_from(
        task.files, Path(task.directory or worker.directory), f"worker {task.number}", worker.tell, why_not=why_not
    )
    _prepare(task, worker.job.seed)
    if isinstance(worker, AdoptedWorker):  # a remote worker would send the warning only with its next call
        watch_for_no_wrap(task.files, worker.tell)
    try:
        main_module.run(task.script, task.args)
    except SystemExit as end:
        if end.code not in (None, 0) and not worker.is_over:
            output.end()  # sends the output first: the error makes the coordinator end the run
            life.report(ScriptError(f"worker {task.number}: the script exited with {end.code!r}"))
        raise
    except BaseException:
        output.end()
        raise
    sys.exit(0)


def _prepare(task: ActorTask, seed: int) -> None:
    torch.set_num_threads(task.threads)
    seed_all(seed)  # so that all workers start with the same parameters, even if the script sets no seed
    take_own(task.gpu, task.script, task.args)


def _stage_place(task: ActorTask, key: JobKey | None) -> StagePlace:
    own, store = address_towards(task.endpoint.host), _store(task)
    return StagePlace(
        task.number, task.workers, task.stage, task.stages, task.parts, task.endpoint.job, key, own, store
    )


def _store(task: ActorTask) -> Any:
    """Connects to torch's TCPStore at the coordinator, through which the run's processes find each other."""
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    host = task.endpoint.host
    try:
        return TCPStore(host, task.store, wait_for_workers=False, timeout=_CONNECT)
    except RuntimeError:
        raise HostError(
            f"this node cannot connect to {host} port {task.store}, where `paceline run` is",
            fix="check the firewall; --interface chooses another address",
        ) from None


def _key(task: ActorTask) -> JobKey | None:
    if task.endpoint.insecure:
        return None
    key = JobKey(bytes.fromhex(task.key)) if task.key else job_key(os.environ)
    if key is None:
        raise ConfigError(
            "the run uses your job key, and this node does not have it",
            fix="set PACELINE_JOB_KEY_FILE on every node; or on none, and the run creates a key of its own",
        )
    return key


class _Output:
    def __init__(self, worker: RemoteWorker | AdoptedWorker) -> None:
        self._worker = worker
        self._own = (os.dup(1), os.dup(2))
        self._readable, writable = os.pipe()
        for number in (1, 2):
            os.dup2(writable, number)
        os.close(writable)
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
        self._thread = threading.Thread(target=self._forward, name="paceline-output", daemon=True)

    def begin(self) -> None:
        self._thread.start()
        atexit.register(self.end)

    def _forward(self) -> None:
        while data := os.read(self._readable, _CHUNK):
            # also writes to the original stdout, whose tail is shown if the worker never connects
            os.write(self._own[0], data)
            self._worker.printed(data)

    def end(self) -> None:
        """Sends the remaining output to the coordinator. Later output goes only to the Ray actor."""
        sys.stdout.flush()
        sys.stderr.flush()
        for number, own in zip((1, 2), self._own, strict=True):
            os.dup2(own, number)
        self._thread.join(_LAST_S)  # the thread runs longer only if a child process keeps the pipe open
