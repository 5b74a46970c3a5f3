"""Starts a Ray actor for each process that the coordinator waits for: a worker, a stage of a worker, or a server. The
actor starts the process on its node.

    a rank has no process --> ``Actors`` --> an actor on a node with free resources (ray_nodes.py) -->
    remote_entrypoint.py
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from paceline.config_values import parse_layout
from paceline.core.launcher.scale_requests import ask
from paceline.core.process.entrypoint import MODULE, Script
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.errors import ConfigError, HostError, PacelineError, ScriptError, ServerLost, WorkersLost
from paceline.events import RunInfo
from paceline.hosts.links.proxy_endpoints import CAME, WAITS, ProxyEndpoints
from paceline.network.job_key import JobKey, job_key
from paceline.protocol import messages
from paceline.starters.actor_task import ActorTask
from paceline.starters.coordinator_address import serve_store, start_process
from paceline.starters.ray.ray_nodes import RayNodes, cpus

_TURN_S = 0.2
_LOOK_S = 1.0  # seconds between checks of the cluster's nodes
_TRIES = 3  # how often a process is started if it ends before it has connected
_TAIL = 2000  # how many characters of a process's last output an error message shows


class Actor:
    def run(self, task: bytes, directory: str, files: bytes) -> tuple[int, str]:
        """Runs a process to its end. Returns its exit code and its last output. ``directory``: the driver's working
        directory, which may have the script on this node too. ``files``: the encoded snapshot of the user's files."""
        program, there = msgspec.json.decode(task, type=ActorTask), (directory, os.getcwd())
        program = msgspec.structs.replace(program, files=msgspec.msgpack.decode(files, type=FileSnapshot))
        if program.script == MODULE:
            package = program.args[0].partition(".")[0]
            # If neither the driver's nor this node's working directory has the package, assume that it is installed.
            directories = [place for place in there if any(Path(place).glob(f"{package}*"))] or [os.getcwd()]
        else:
            directories = [place for place in there if (Path(place) / program.script).exists()]
        if not directories:
            raise FileNotFoundError(
                f"node {socket.gethostname()} has no {program.script} in {directory} or {os.getcwd()}"
            )
        process = start_process(
            "paceline.starters.remote_entrypoint",
            program,
            os.getpid(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=directories[0],
            env=os.environ | {"PYTHONHASHSEED": program.hash_seed},
        )
        assert process.stdout is not None
        tail = b""
        while data := os.read(process.stdout.fileno(), 1 << 15):
            tail = (tail + data)[-_TAIL:]
        return process.wait(), tail.decode(errors="replace")


class _Member(NamedTuple):
    """Identifies a worker, pipeline stage or server. In the reports of proxies, "s1" is server 1."""

    role: str
    number: int
    stage: int = 0  # pipeline stage; always 0 for a server

    @staticmethod
    def read(text: str) -> _Member:
        return _Member("server", int(text[1:])) if text.startswith("s") else _Member("worker", int(text))

    def __str__(self) -> str:
        return f"stage {self.stage} of worker {self.number}" if self.stage else f"{self.role} {self.number}"


@dataclass
class _Running:
    actor: Any
    ended: Any  # Ray's future of the result of ``Actor.run``
    tries: int  # how many actors in a row were started for this process
    has_connected: bool = False


class Actors(threading.Thread):
    """Keeps one Ray actor running for each process that the coordinator waits for. Runs in a thread of the driver."""

    def __init__(
        self, ray: Any, room: RayNodes, endpoint: ProxyEndpoints, program: Script, report: int, key: str, hash_seed: str
    ) -> None:
        """``report``: file descriptor for reading the reports of proxies. ``key``, ``hash_seed``: see ``ActorTask``."""
        super().__init__(name="paceline-actors", daemon=True)
        self._ray, self._room, self._job, self._key = ray, room, room.job, key
        self._hash_seed = hash_seed
        self._endpoint, self._program = endpoint, program
        self.files = FileSnapshot()  # the user's files, for each new process; set before the thread starts
        self._actor = ray.remote(max_restarts=0)(Actor)
        self._report, self._unread = report, b""
        self._running: dict[_Member, _Running] = {}
        self._error: PacelineError | None = None  # an error that was not reported to the launcher yet
        self._store: Any = None  # torch's TCPStore, through which stages find each other
        self._stopping = threading.Event()
        self._nodes: set[str] = set()  # IDs of the running nodes at the last check
        self._has_room = True  # False once no node had room for a worker, until nodes are added
        self._given_up: set[_Member] = set()  # workers that did not connect in time
        self._looked_s = 0.0
        self.directory: Path | None = None  # the run's directory; None until the run has begun

    def run(self) -> None:
        try:
            if self._job.stages > 1:
                self._store = serve_store(self._endpoint.host)
            self._room.reserve(range(self._job.workers))
            while not self._stopping.is_set():
                self._read_reports()
                self._handle_ended()
                if time.monotonic() > self._looked_s + _LOOK_S:
                    self._looked_s = time.monotonic()
                    self._check_servers()
                    self._check_nodes()
        except Exception as error:  # noqa: BLE001  the thread's outermost line; Ray has many kinds
            if not self._stopping.is_set():
                what = f"Ray reported an error: {str(error).strip().splitlines()[0]}"
                self._fail(_Member("worker", 0), HostError(what))

    def close(self) -> None:
        self._stopping.set()
        self.join()
        os.close(self._report)
        for running in self._running.values():
            self._kill(running)
        self._room.release()

    # --- starting workers, stages and servers ---

    def _read_reports(self) -> None:
        """Reads the reports of proxies, and starts the processes that proxies wait for."""
        if not select.select([self._report], [], [], 0 if self._running else _TURN_S)[0]:
            return
        data = os.read(self._report, 4096)
        if not data:
            self._stopping.wait(_TURN_S)
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            text, what = line.decode().split()
            member = _Member.read(text)
            if what == CAME:
                if member in self._running:
                    self._running[member].has_connected = True
                continue
            self._given_up.discard(member)
            for stage in range(self._job.stages if member.role == "worker" else 1):
                self._end_actor(member._replace(stage=stage))
                if what == WAITS:
                    self._start_actor(member._replace(stage=stage))
            if what != WAITS:
                self._given_up.add(member)  # the worker is started again when a node has resources for it
                self._has_room = True

    def _start_actor(self, member: _Member, tries: int = 1) -> None:
        job, endpoint, number, is_server = self._job, self._endpoint, member.number, member.role == "server"
        actor = self._actor.options(name=None, **self._room.actor_options(*member)).remote()
        stages, parts = parse_layout(job.layout)
        task = ActorTask(
            is_server=is_server,
            number=number,
            stage=member.stage,
            port=endpoint.server_ports[number] if is_server else endpoint.ports[number],
            endpoint=endpoint,
            script=str(self._program.path),
            args=self._program.args,
            threads=cpus(job),
            hash_seed=self._hash_seed,
            key=self._key,
            workers=job.workers,
            stages=stages,
            parts=parts,
            store=0 if self._store is None else self._store.port,
            seed=job.seed,
        )
        # Ray sends a method's arguments only to the actor's process, so the job key in ``task`` stays secret. A
        # constructor's arguments and environment variables would be stored and shown by Ray's control service. Large
        # arguments go through Ray's object store, so the files are an argument of their own.
        ended = actor.run.remote(msgspec.json.encode(task), os.getcwd(), msgspec.msgpack.encode(self.files))
        self._running[member] = _Running(actor, ended, tries)

    def _end_actor(self, member: _Member) -> None:
        running = self._running.pop(member, None)
        if running is not None:
            self._kill(running)

    def _kill(self, running: _Running) -> None:
        with contextlib.suppress(Exception):  # Ray raises various exceptions if the actor has ended
            self._ray.kill(running.actor)

    # --- processes that have ended ---

    def _handle_ended(self) -> None:
        pending = {running.ended: member for member, running in self._running.items()}
        ready, _ = self._ray.wait(list(pending), timeout=_TURN_S) if pending else ([], [])
        for ended in ready:
            self._ended(pending[ended])

    def _ended(self, member: _Member) -> None:
        """Restarts a process that has ended before it connected. Once connected, a process is handled by its proxy."""
        running, code = self._running[member], -1
        try:
            code, said = self._ray.get(running.ended)
            why = f"exit code {code}; its last output: {said.strip()}"
        except self._ray.exceptions.RayTaskError as error:
            self._fail(member, ConfigError(f"{member} cannot be started: {error.cause}", fix=_FIX_NODE))
            return
        except self._ray.exceptions.RayError as error:
            why = str(error).strip().splitlines()[0]
        self._end_actor(member)
        if member.stage and code < 0:
            self._fail(member, WorkersLost(f"{member} was lost", why=why))
        elif member.stage and code > 0:
            self._fail(member, ScriptError(f"the script has failed in {member}", why=why))
        if member.stage or running.has_connected:
            return
        if running.tries < _TRIES:
            self._start_actor(member, running.tries + 1)
            return
        what = f"{member} was started {_TRIES} times and never connected"
        fix = "check that its node can reach this machine; --interface chooses another address"
        self._fail(member, WorkersLost(what, why=why, fix=fix))

    def _fail(self, member: _Member, error: PacelineError) -> None:
        """Ends the run with this error. Reports a worker's error to its proxy, all others to the launcher."""
        from paceline.starters.remote_process import meet  # imported here, since the module imports torch

        self._end_actor(member)
        if member.role == "server" or member.stage:
            self._error = self._error or error
            return
        endpoint, rank = self._endpoint, member.number
        key = None if endpoint.insecure else JobKey(bytes.fromhex(self._key)) if self._key else job_key(os.environ)
        with contextlib.suppress(PacelineError, SystemExit):
            worker = meet(rank, 0, endpoint.job, (endpoint.host, endpoint.ports[rank]), key)
            worker.broke(messages.Failed.of(error))

    def _check_servers(self) -> None:
        """Ends the run if a server's node is lost before the server has connected. Proxies handle later losses."""
        for server in self._room.lost_servers:
            if (member := _Member("server", server)) in self._running and not self._running[member].has_connected:
                self._fail(member, ServerLost(f"the node of {member} is lost"))
        if self._error is not None and self.directory is not None:
            with contextlib.suppress(PacelineError):  # the run may have ended already
                ask(self.directory, messages.Failed.of(self._error))
            self._error = None

    # --- adding workers when the cluster grows ---

    def _check_nodes(self) -> None:
        nodes = self._room.nodes
        self._has_room = self._has_room or bool(nodes - self._nodes)
        self._nodes = nodes
        if not self._has_room or self.directory is None:
            return
        wanted = msgspec.json.decode((self.directory / "run.json").read_bytes(), type=RunInfo).workers
        missing = {member.number for member in self._given_up} | set(range(wanted, self._job.max_workers or wanted))
        if not missing:
            self._has_room = False
        elif self._room.fits(min(missing)):
            with contextlib.suppress(PacelineError):  # the run may have ended already
                # The launcher starts a proxy for the new worker. This proxy reports that it waits, and then an actor
                # starts.
                ask(self.directory, messages.Scale(max(min(missing) + 1, wanted)))


_FIX_NODE = (
    "install paceline on every node, and copy the script there; or: ray job submit --working-dir . -- paceline run ..."
)
