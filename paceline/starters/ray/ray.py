"""Runs workers and remote servers in Ray actors. The coordinator is Ray's driver, the process of `paceline run`.

    driver: launcher, proxies, servers --report: "1 waits"--> Actors --> an actor on some node
       ^                                                                       | starts
       +----------------- link: gradients, parameters, output ----------- the script (remote_entrypoint.py)

Ray chooses the nodes (ray_nodes.py), starts processes there and reports when they end. No training data passes through
Ray. A lost worker is replaced by a new actor as soon as a node has room.

If a remote server is lost, so is its part of the parameters. Then the run restarts from its newest checkpoint, on the
remaining nodes. With ``--layout``, the run restarts after the loss of any process.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from paceline.config import Job
from paceline.core.checkpoint.checkpoints import Checkpoints, LoadedCheckpoint
from paceline.core.launcher.run_local import hash_seed, run_local
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileSnapshot, take_snapshot
from paceline.errors import ConfigError, HostError, Interrupted, PacelineError, ServerLost, WorkersLost
from paceline.events import Record, RunInfo, Started, Summary
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.advertised_address import Advertised, own_address
from paceline.network.job_key import job_key
from paceline.starters.coordinator_address import hold_ports, own_key, ports_of, told, warn_insecure
from paceline.starters.ray.ray_actors import Actors
from paceline.starters.ray.ray_nodes import RayNodes, for_worker
from paceline.system.machine_limits import usable_cores
from paceline.system.signals import handle_signals

_ANSWERS_S = 10.0


class RayCluster:
    """Connects to Ray for one run, which may restart from checkpoints. Call ``open`` first and ``close`` at the end."""

    def __init__(self, job: Job, resume: LoadedCheckpoint | None = None) -> None:
        self._job, self._resume = job, resume
        self._opened, self._prepared = contextlib.ExitStack(), contextlib.ExitStack()
        self._directory: Path | None = None  # the run's directory; None until the run has begun
        self._summary: Summary | None = None
        self._files = FileSnapshot()  # the user's files; a restart from a checkpoint uses the same ones
        self._losses = 0  # how many servers or pipeline stages were lost since the last checkpoint
        self._wanted = 0  # how many workers were requested, if there was no room for all; else 0

    def open(self, say: Callable[[str], None]) -> None:
        """Connects to Ray and reserves resources. ``say`` shows a line to the user. Raises ConfigError, HostError."""
        job, self._say = self._job, say
        if job.insecure and job_key(os.environ) is not None:
            raise ConfigError("--insecure is given, and a job key too", fix="leave --insecure out")
        ray = self._ray = imported()
        if not ray.is_initialized():
            _connect(ray, job)
            self._opened.callback(ray.shutdown)
        self._prepare(job)
        say(told(self._address.address, self._address.reason, self._held, insecure=job.insecure))
        if job.insecure:
            warn_insecure()

    def _prepare(self, job: Job, least: int | None = None) -> None:
        """Chooses nodes and reserves the proxies' ports.

        ``least``: the fewest workers to start with if the cluster lacks resources for all; None: wait for resources.
        """
        self._prepared.close()
        self._address = _address(self._ray, job)
        try:
            room = self._room = RayNodes(self._ray, job)
        except self._ray.exceptions.RayError as error:
            raise HostError(f"Ray reported an error: {str(error).strip().splitlines()[0]}") from None
        if least is not None and least <= room.workers < job.workers:
            self._wanted, most = job.workers, max(job.workers, job.max_workers or 0)
            room.job = replace(room.job, workers=room.workers, max_workers=most if job.stages == 1 else None)
        self._held = hold_ports(self._address.address, room.job)
        for sock in self._held:
            self._prepared.callback(sock.close)
        self._describe_room(job)

    def _describe_room(self, asked: Job) -> None:
        room, job, say = self._room, self._room.job, self._say
        if room.has("GPU") and not job.gpus:
            say("the Ray cluster has GPUs, but workers do not use them; --gpus 1 gives one to each worker")
        if asked.server_hosts != 1 and not job.servers_apart:
            nodes = f"{job.server_hosts} nodes, this one included" if job.server_hosts > 1 else "this node only"
            say(f"parameter servers run on {nodes}")
        where = " on nodes without servers" if job.servers_apart else ""
        for kind, each in for_worker(job).items():
            has, needed = room.has(kind), job.processes * each
            if has < needed:
                there = f"the Ray cluster has {has:g} {kind}s{where}, and the workers need {needed:g}"
                say(f"{there}: waiting until nodes are added")

    def run(self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        """Runs the job, and restarts it from a checkpoint if a server or pipeline stage is lost."""
        key = "" if job.insecure else self._opened.enter_context(own_key(os.environ))
        self._files = take_snapshot(program)
        try:
            # Ray's messages go to stderr, since another program may read standard output. SIGTERM acts as Ctrl-C, also
            # while the run restarts.
            with contextlib.redirect_stdout(sys.stderr), handle_signals([signal.SIGTERM], signal.default_int_handler):
                while True:
                    try:
                        return self._run_once(program, key, watch, argv)
                    except WorkersLost as lost:
                        if lost.stopped_by or not (isinstance(lost, ServerLost) or job.stages > 1):
                            raise
                        self._restart(lost)
        except KeyboardInterrupt:  # Ctrl-C while the run was restarting
            raise Interrupted("stopped while the run was returning to its last checkpoint") from None
        finally:
            self.close()
            if self._summary is not None:
                watch(self._summary)

    def _run_once(self, program: Script, key: str, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        job = self._room.job
        readable, writable = os.pipe()
        ports, server_ports = ports_of(job, self._held)
        host, name = self._address.address, os.urandom(8).hex()
        endpoint = ProxyEndpoints(host, ports, name, os.getpid(), insecure=job.insecure, server_ports=server_ports)
        actors = Actors(self._ray, self._room, endpoint, program, readable, key, hash_seed(job, self._resume))

        def seen(record: Record) -> None:
            if isinstance(record, Summary):
                self._summary = record  # only the last summary is shown: each restart has its own
                return
            if isinstance(record, Started):
                self._directory = actors.directory = Path(record.directory)
            watch(record)

        actors.files = self._files.for_other_machines(job)
        actors.start()
        try:
            return run_local(
                job,
                program,
                watch=seen,
                argv=argv,
                resume=self._resume,
                asked=self._job,
                roles=lambda job, opened: endpoint.roles(),
                report=writable,
                files=self._files,
            )
        finally:
            actors.close()

    def _restart(self, lost: WorkersLost) -> None:
        """Prepares a restart from the newest checkpoint on the remaining nodes. Raises ``lost`` if a restart is
        impossible."""
        before, directory = self._resume, self._directory
        if directory is None:  # the run has not begun
            raise lost
        self._say(lost.what)
        try:
            checkpoints = Checkpoints(directory)
            resume = self._resume = checkpoints.load_documents() if checkpoints.paths() else None
            is_newer = resume is not None and (before is None or resume.step > before.step)
            self._losses = 1 if is_newer else self._losses + 1
            if self._losses > self._job.restarts:
                raise lost
            workers = msgspec.json.decode((directory / "run.json").read_bytes(), type=RunInfo).workers
            workers = max(workers, self._wanted)
            least = max(self._job.min_workers or workers, self._job.pace.quorum)
            self._prepare(replace(self._job, workers=workers), least)
        except PacelineError:  # there is no intact checkpoint, or too few nodes are left
            raise lost from None
        workers, where = self._room.job.workers, "no checkpoint yet: the run starts again"
        if resume is not None:
            where = f"the run continues from step {resume.step}"
            for warning in resume.warnings:
                self._say(f"warning: {warning}; the checkpoint before it is used")
        self._say(f"{where}, with {workers} worker{'s' * (workers != 1)}")

    def close(self) -> None:
        self._prepared.close()
        self._opened.close()


def imported() -> Any:
    try:
        import ray
        import ray.util.scheduling_strategies
    except ImportError:
        raise ConfigError("--engine ray needs Ray, which is not installed", fix="pip install ray") from None
    return ray


def _connect(ray: Any, job: Job) -> None:
    """Connects to the cluster that the user has named, or to one that Ray finds on this machine, or starts one there.
    Raises HostError."""
    quiet = {"log_to_driver": False, "logging_level": "warning"}
    named = job.ray_address or os.environ.get("RAY_ADDRESS")
    try:
        # Ray may find a cluster whose head node was killed, so this checks that the head node answers.
        _check_listens(named or ray._private.services.canonicalize_bootstrap_address("auto"))
        ray.init(address=named or "auto", **quiet)
    except (OSError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
        # Searches the text: Ray 2.60 copies the AuthenticationError's traceback into the message of another error.
        if "ray.exceptions.AuthenticationError" in "".join(traceback.format_exception(error)):
            raise HostError(
                f"the Ray cluster {f'at {named}' if named else 'on this machine'} requires its authentication token",
                fix="set RAY_AUTH_MODE=token, and RAY_AUTH_TOKEN to what `ray get-auth-token` prints on the head node",
            ) from None
        if named:
            raise HostError(
                f"cannot connect to a Ray cluster at {named}: {str(error).strip().splitlines()[0]}",
                fix="check the address with `ray status` on the head node; or leave out --ray-address and RAY_ADDRESS",
            ) from None
        cpus = max(usable_cores(), int(job.processes * for_worker(job)["CPU"]))
        ray.init(address="local", num_cpus=cpus, **quiet)


def _check_listens(address: str) -> None:
    """Raises OSError if nothing listens at this address. Ray itself would try for ten minutes."""
    host, colon, port = address.removeprefix("ray://").rpartition(":")
    if colon and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), _ANSWERS_S).close()


def _address(ray: Any, job: Job) -> Advertised:
    if job.interface is not None:
        return own_address(job.interface)
    if ray.util.client.ray.is_connected():  # a driver outside the cluster has no address in Ray
        return own_address(None)
    return Advertised(ray.util.get_node_ip_address(), "", "Ray's address of this node")
