"""Starts a Ray actor for each process that the coordinator waits for: a worker, a stage of a worker, or a server. The
actor starts the process on its node.

    a rank has no process --> ``RayActorSupervisor`` --> an actor on a node with free resources (ray_nodes.py) -->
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
from paceline.core.launcher.control_socket import send_control_request
from paceline.core.process.entrypoint import MODULE_FLAG, Script
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.errors import ConfigError, HostError, PacelineError, ScriptError, ServerLost, WorkersLost
from paceline.events import RunInfo
from paceline.hosts.links.proxy_endpoints import STATE_CONNECTED, STATE_WAITING, ProxyEndpoints
from paceline.network.job_key import JobKey, job_key_from_env
from paceline.protocol import messages
from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.coordinator_address import start_module_process, start_tcp_store_server
from paceline.starters.ray.ray_nodes import RayNodePlacement, cpus_per_process

_POLL_INTERVAL_S = 0.2
_NODE_CHECK_INTERVAL_S = 1.0  # seconds between checks of the cluster's nodes
_MAX_START_ATTEMPTS = 3  # how often a process is started if it ends before it has connected
_OUTPUT_TAIL_BYTES = 2000  # how many characters of a process's last output an error message shows


class ProcessRunnerActor:
    def run(self, task: bytes, directory: str, files: bytes) -> tuple[int, str]:
        """Runs a process to its end. Returns its exit code and its last output. ``directory``: the driver's working
        directory, which may have the script on this node too. ``files``: the encoded snapshot of the user's files."""
        program, candidates = msgspec.json.decode(task, type=RemoteProcessTask), (directory, os.getcwd())
        program = msgspec.structs.replace(program, file_snapshot=msgspec.msgpack.decode(files, type=FileSnapshot))
        if program.script == MODULE_FLAG:
            package = program.args[0].partition(".")[0]
            # If neither the driver's nor this node's working directory has the package, assume that it is installed.
            directories = [candidate for candidate in candidates if any(Path(candidate).glob(f"{package}*"))] or [
                os.getcwd()
            ]
        else:
            directories = [candidate for candidate in candidates if (Path(candidate) / program.script).exists()]
        if not directories:
            raise FileNotFoundError(
                f"node {socket.gethostname()} has no {program.script} in {directory} or {os.getcwd()}"
            )
        process = start_module_process(
            "paceline.starters.remote_entrypoint",
            program,
            os.getpid(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=directories[0],
            env=os.environ | {"PYTHONHASHSEED": program.hash_seed},
        )
        assert process.stdout is not None
        output_tail = b""
        while data := os.read(process.stdout.fileno(), 1 << 15):
            output_tail = (output_tail + data)[-_OUTPUT_TAIL_BYTES:]
        return process.wait(), output_tail.decode(errors="replace")


class _RoleRankStage(NamedTuple):
    """Identifies a worker, pipeline stage or server. In the reports of proxies, "s1" is server 1."""

    role: str
    rank: int
    stage: int = 0  # pipeline stage; always 0 for a server

    @staticmethod
    def parse(text: str) -> _RoleRankStage:
        return _RoleRankStage("server", int(text[1:])) if text.startswith("s") else _RoleRankStage("worker", int(text))

    def __str__(self) -> str:
        return f"stage {self.stage} of worker {self.rank}" if self.stage else f"{self.role} {self.rank}"


@dataclass
class _RunningActor:
    actor: Any
    result_future: Any  # Ray's future of the result of ``ProcessRunnerActor.run``
    num_start_attempts: int  # how many actors in a row were started for this process
    has_connected: bool = False


class RayActorSupervisor(threading.Thread):
    """Keeps one Ray actor running for each process that the coordinator waits for. Runs in a thread of the driver."""

    def __init__(
        self,
        ray: Any,
        ray_nodes: RayNodePlacement,
        endpoint: ProxyEndpoints,
        program: Script,
        report_fd: int,
        key: str,
        hash_seed: str,
    ) -> None:
        """``report_fd``: file descriptor for reading the reports of proxies. ``key``, ``hash_seed``: see
        ``RemoteProcessTask``."""
        super().__init__(name="paceline-actors", daemon=True)
        self._ray, self._ray_nodes, self._job, self._job_key_hex = ray, ray_nodes, ray_nodes.job, key
        self._hash_seed = hash_seed
        self._proxy_endpoints, self._script = endpoint, program
        self.file_snapshot = FileSnapshot()  # the user's files, for each new process; set before the thread starts
        self._actor_class = ray.remote(max_restarts=0)(ProcessRunnerActor)
        self._proxy_report_fd, self._partial_report_line = report_fd, b""
        self._running_actors: dict[_RoleRankStage, _RunningActor] = {}
        self._pending_error: PacelineError | None = None  # an error that was not reported to the launcher yet
        self._tcp_store: Any = None  # torch's TCPStore, through which stages find each other
        self._stop_requested = threading.Event()
        self._known_worker_node_ids: set[str] = set()  # IDs of the running nodes at the last check
        self._should_try_scale_up = True  # False once no node had room for a worker, until nodes are added
        self._timed_out_workers: set[_RoleRankStage] = set()  # workers that did not connect in time
        self._last_node_check_time_s = 0.0
        self.run_directory: Path | None = None  # the run's directory; None until the run has begun

    def run(self) -> None:
        try:
            if self._job.stages > 1:
                self._tcp_store = start_tcp_store_server(self._proxy_endpoints.host)
            self._ray_nodes.reserve_resources(range(self._job.workers))
            while not self._stop_requested.is_set():
                self._handle_proxy_reports()
                self._poll_exited_actors()
                if time.monotonic() > self._last_node_check_time_s + _NODE_CHECK_INTERVAL_S:
                    self._last_node_check_time_s = time.monotonic()
                    self._fail_run_if_server_node_lost()
                    self._scale_up_if_possible()
        except Exception as error:  # noqa: BLE001  the thread's outermost line; Ray has many kinds
            if not self._stop_requested.is_set():
                what = f"Ray reported an error: {str(error).strip().splitlines()[0]}"
                self._fail_run(_RoleRankStage("worker", 0), HostError(what))

    def close(self) -> None:
        self._stop_requested.set()
        self.join()
        os.close(self._proxy_report_fd)
        for running in self._running_actors.values():
            self._kill_actor(running)
        self._ray_nodes.release_resources()

    # --- starting workers, stages and servers ---

    def _handle_proxy_reports(self) -> None:
        """Reads the reports of proxies, and starts the processes that proxies wait for."""
        if not select.select([self._proxy_report_fd], [], [], 0 if self._running_actors else _POLL_INTERVAL_S)[0]:
            return
        data = os.read(self._proxy_report_fd, 4096)
        if not data:
            self._stop_requested.wait(_POLL_INTERVAL_S)
        *lines, self._partial_report_line = (self._partial_report_line + data).split(b"\n")
        for line in lines:
            text, status = line.decode().split()
            member = _RoleRankStage.parse(text)
            if status == STATE_CONNECTED:
                if member in self._running_actors:
                    self._running_actors[member].has_connected = True
                continue
            self._timed_out_workers.discard(member)
            for stage in range(self._job.stages if member.role == "worker" else 1):
                self._kill_and_forget_actor(member._replace(stage=stage))
                if status == STATE_WAITING:
                    self._start_actor(member._replace(stage=stage))
            if status != STATE_WAITING:
                self._timed_out_workers.add(member)  # the worker is started again when a node has resources for it
                self._should_try_scale_up = True

    def _start_actor(self, member: _RoleRankStage, num_attempts: int = 1) -> None:
        job, endpoint, rank, is_server = self._job, self._proxy_endpoints, member.rank, member.role == "server"
        actor = self._actor_class.options(name=None, **self._ray_nodes.actor_options(*member)).remote()
        stages, micro_batches = parse_layout(job.layout)
        task = RemoteProcessTask(
            is_server=is_server,
            rank=rank,
            stage=member.stage,
            proxy_port=endpoint.server_ports[rank] if is_server else endpoint.worker_ports[rank],
            endpoint=endpoint,
            script=str(self._script.path),
            args=self._script.args,
            threads=cpus_per_process(job),
            hash_seed=self._hash_seed,
            job_key_hex=self._job_key_hex,
            num_workers=job.workers,
            num_stages=stages,
            num_micro_batches=micro_batches,
            tcp_store_port=0 if self._tcp_store is None else self._tcp_store.port,
            seed=job.seed,
        )
        # Ray sends a method's arguments only to the actor's process, so the job key in ``task`` stays secret. A
        # constructor's arguments and environment variables would be stored and shown by Ray's control service. Large
        # arguments go through Ray's object store, so the files are an argument of their own.
        result_future = actor.run.remote(
            msgspec.json.encode(task), os.getcwd(), msgspec.msgpack.encode(self.file_snapshot)
        )
        self._running_actors[member] = _RunningActor(actor, result_future, num_attempts)

    def _kill_and_forget_actor(self, member: _RoleRankStage) -> None:
        running = self._running_actors.pop(member, None)
        if running is not None:
            self._kill_actor(running)

    def _kill_actor(self, running: _RunningActor) -> None:
        with contextlib.suppress(Exception):  # Ray raises various exceptions if the actor has ended
            self._ray.kill(running.actor)

    # --- processes that have ended ---

    def _poll_exited_actors(self) -> None:
        pending = {running.result_future: member for member, running in self._running_actors.items()}
        ready, _ = self._ray.wait(list(pending), timeout=_POLL_INTERVAL_S) if pending else ([], [])
        for result_future in ready:
            self._restart_exited_actor_or_fail(pending[result_future])

    def _restart_exited_actor_or_fail(self, member: _RoleRankStage) -> None:
        """Restarts a process that has ended before it connected. Once connected, a process is handled by its proxy."""
        running, code = self._running_actors[member], -1
        try:
            code, last_output = self._ray.get(running.result_future)
            why = f"exit code {code}; its last output: {last_output.strip()}"
        except self._ray.exceptions.RayTaskError as error:
            self._fail_run(member, ConfigError(f"{member} cannot be started: {error.cause}", fix=_NODE_SETUP_HINT))
            return
        except self._ray.exceptions.RayError as error:
            why = str(error).strip().splitlines()[0]
        self._kill_and_forget_actor(member)
        if member.stage and code < 0:
            self._fail_run(member, WorkersLost(f"{member} was lost", why=why))
        elif member.stage and code > 0:
            self._fail_run(member, ScriptError(f"the script has failed in {member}", why=why))
        if member.stage or running.has_connected:
            return
        if running.num_start_attempts < _MAX_START_ATTEMPTS:
            self._start_actor(member, running.num_start_attempts + 1)
            return
        what = f"{member} was started {_MAX_START_ATTEMPTS} times and never connected"
        fix = "check that its node can reach this machine; --interface chooses another address"
        self._fail_run(member, WorkersLost(what, why=why, fix=fix))

    def _fail_run(self, member: _RoleRankStage, error: PacelineError) -> None:
        """Ends the run with this error. Reports a worker's error to its proxy, all others to the launcher."""
        # Imported here, since the module imports torch.
        from paceline.starters.remote_process import connect_worker_to_proxy

        self._kill_and_forget_actor(member)
        if member.role == "server" or member.stage:
            self._pending_error = self._pending_error or error
            return
        endpoint, rank = self._proxy_endpoints, member.rank
        key = (
            None
            if endpoint.insecure
            else JobKey(bytes.fromhex(self._job_key_hex))
            if self._job_key_hex
            else job_key_from_env(os.environ)
        )
        with contextlib.suppress(PacelineError, SystemExit):
            worker = connect_worker_to_proxy(
                rank, 0, endpoint.job_name, (endpoint.host, endpoint.worker_ports[rank]), key
            )
            worker.report_exception(messages.ProcessFailed.from_error(error))

    def _fail_run_if_server_node_lost(self) -> None:
        """Ends the run if a server's node is lost before the server has connected. Proxies handle later losses."""
        for server in self._ray_nodes.servers_on_dead_nodes:
            if (member := _RoleRankStage("server", server)) in self._running_actors and not self._running_actors[
                member
            ].has_connected:
                self._fail_run(member, ServerLost(f"the node of {member} is lost"))
        if self._pending_error is not None and self.run_directory is not None:
            with contextlib.suppress(PacelineError):  # the run may have ended already
                send_control_request(self.run_directory, messages.ProcessFailed.from_error(self._pending_error))
            self._pending_error = None

    # --- adding workers when the cluster grows ---

    def _scale_up_if_possible(self) -> None:
        nodes = self._ray_nodes.worker_node_ids
        self._should_try_scale_up = self._should_try_scale_up or bool(nodes - self._known_worker_node_ids)
        self._known_worker_node_ids = nodes
        if not self._should_try_scale_up or self.run_directory is None:
            return
        desired_workers = msgspec.json.decode((self.run_directory / "run.json").read_bytes(), type=RunInfo).workers
        missing = {member.rank for member in self._timed_out_workers} | set(
            range(desired_workers, self._job.max_workers or desired_workers)
        )
        if not missing:
            self._should_try_scale_up = False
        elif self._ray_nodes.can_place_worker(min(missing)):
            with contextlib.suppress(PacelineError):  # the run may have ended already
                # The launcher starts a proxy for the new worker. This proxy reports that it waits, and then an actor
                # starts.
                send_control_request(self.run_directory, messages.ScaleRequest(max(min(missing) + 1, desired_workers)))


_NODE_SETUP_HINT = (
    "install paceline on every node, and copy the script there; or: ray job submit --working-dir . -- paceline run ..."
)
