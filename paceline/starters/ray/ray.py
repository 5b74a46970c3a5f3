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
from paceline.core.checkpoint.checkpoints import CheckpointStore, LoadedCheckpoint
from paceline.core.launcher.run_local import python_hash_seed, run_local
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileSnapshot, take_file_snapshot
from paceline.errors import ConfigError, HostError, Interrupted, PacelineError, ServerLost, WorkersLost
from paceline.events import Record, RunInfo, Started, Summary
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.advertised_address import AdvertisedAddress, detect_local_address
from paceline.network.job_key import job_key_from_env
from paceline.starters.coordinator_address import (
    describe_coordinator_address,
    reserve_proxy_ports,
    temporary_job_key,
    warn_insecure,
    worker_and_server_ports,
)
from paceline.starters.ray.ray_actors import RayActorSupervisor
from paceline.starters.ray.ray_nodes import RayNodePlacement, resources_per_worker
from paceline.system.host_limits import usable_cores
from paceline.system.signals import handle_signals

_CONNECT_TIMEOUT_S = 10.0


class RayClusterRunner:
    """Connects to Ray for one run, which may restart from checkpoints. Call ``open`` first and ``close`` at the end."""

    def __init__(self, job: Job, resume: LoadedCheckpoint | None = None) -> None:
        self._job, self._resume_checkpoint = job, resume
        self._exit_stack, self._attempt_exit_stack = contextlib.ExitStack(), contextlib.ExitStack()
        self._run_directory: Path | None = None  # the run's directory; None until the run has begun
        self._last_run_summary: Summary | None = None
        self._file_snapshot = FileSnapshot()  # the user's files; a restart from a checkpoint uses the same ones
        self._failures_since_checkpoint = 0  # how many servers or pipeline stages were lost since the last checkpoint
        self._workers_before_shrinking = 0  # how many workers were requested, if there was no room for all; else 0

    def open(self, log: Callable[[str], None]) -> None:
        """Connects to Ray and reserves resources. ``log`` shows a line to the user. Raises ConfigError, HostError."""
        job, self._log = self._job, log
        if job.insecure and job_key_from_env(os.environ) is not None:
            raise ConfigError("--insecure is given, and a job key too", fix="leave --insecure out")
        ray = self._ray = import_ray()
        if not ray.is_initialized():
            _connect_to_cluster(ray, job)
            self._exit_stack.callback(ray.shutdown)
        self._reserve_nodes_and_ports(job)
        log(
            describe_coordinator_address(
                self._coordinator_address.address,
                self._coordinator_address.reason,
                self._reserved_port_sockets,
                insecure=job.insecure,
            )
        )
        if job.insecure:
            warn_insecure()

    def _reserve_nodes_and_ports(self, job: Job, min_workers: int | None = None) -> None:
        """Chooses nodes and reserves the proxies' ports.

        ``min_workers``: the fewest workers to start with if the cluster lacks resources for all; None: wait for
        resources.
        """
        self._attempt_exit_stack.close()
        self._coordinator_address = _choose_coordinator_address(self._ray, job)
        try:
            nodes = self._nodes = RayNodePlacement(self._ray, job)
        except self._ray.exceptions.RayError as error:
            raise HostError(f"Ray reported an error: {str(error).strip().splitlines()[0]}") from None
        if min_workers is not None and min_workers <= nodes.worker_capacity < job.workers:
            self._workers_before_shrinking, max_workers = job.workers, max(job.workers, job.max_workers or 0)
            nodes.job = replace(
                nodes.job, workers=nodes.worker_capacity, max_workers=max_workers if job.stages == 1 else None
            )
        self._reserved_port_sockets = reserve_proxy_ports(self._coordinator_address.address, nodes.job)
        for sock in self._reserved_port_sockets:
            self._attempt_exit_stack.callback(sock.close)
        self._log_resource_notices(job)

    def _log_resource_notices(self, requested_job: Job) -> None:
        ray_nodes, job, log = self._nodes, self._nodes.job, self._log
        if ray_nodes.total_resource_for_workers("GPU") and not job.gpus:
            log("the Ray cluster has GPUs, but workers do not use them; --gpus 1 gives one to each worker")
        if requested_job.server_hosts != 1 and not job.servers_apart:
            nodes = f"{job.server_hosts} nodes, this one included" if job.server_hosts > 1 else "this node only"
            log(f"parameter servers run on {nodes}")
        detail = " on nodes without servers" if job.servers_apart else ""
        for kind, per_process in resources_per_worker(job).items():
            available, needed = ray_nodes.total_resource_for_workers(kind), job.processes * per_process
            if available < needed:
                shortage = f"the Ray cluster has {available:g} {kind}s{detail}, and the workers need {needed:g}"
                log(f"{shortage}: waiting until nodes are added")

    def run(self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        """Runs the job, and restarts it from a checkpoint if a server or pipeline stage is lost."""
        key = "" if job.insecure else self._exit_stack.enter_context(temporary_job_key(os.environ))
        self._file_snapshot = take_file_snapshot(program)
        try:
            # Ray's messages go to stderr, since another program may read standard output. SIGTERM acts as Ctrl-C, also
            # while the run restarts.
            with contextlib.redirect_stdout(sys.stderr), handle_signals([signal.SIGTERM], signal.default_int_handler):
                while True:
                    try:
                        return self._run_one_attempt(program, key, watch, argv)
                    except WorkersLost as lost:
                        if lost.stopped_by or not (isinstance(lost, ServerLost) or job.stages > 1):
                            raise
                        self._prepare_restart(lost)
        except KeyboardInterrupt:  # Ctrl-C while the run was restarting
            raise Interrupted("stopped while the run was returning to its last checkpoint") from None
        finally:
            self.close()
            if self._last_run_summary is not None:
                watch(self._last_run_summary)

    def _run_one_attempt(
        self, program: Script, key: str, watch: Callable[[Record], None], argv: Sequence[str]
    ) -> Summary:
        job = self._nodes.job
        readable, writable = os.pipe()
        ports, server_ports = worker_and_server_ports(job, self._reserved_port_sockets)
        host, name = self._coordinator_address.address, os.urandom(8).hex()
        endpoint = ProxyEndpoints(host, ports, name, os.getpid(), insecure=job.insecure, server_ports=server_ports)
        actors = RayActorSupervisor(
            self._ray, self._nodes, endpoint, program, readable, key, python_hash_seed(job, self._resume_checkpoint)
        )

        def on_record(record: Record) -> None:
            if isinstance(record, Summary):
                self._last_run_summary = record  # only the last summary is shown: each restart has its own
                return
            if isinstance(record, Started):
                self._run_directory = actors.run_directory = Path(record.directory)
            watch(record)

        actors.file_snapshot = self._file_snapshot.for_remote_hosts(job)
        actors.start()
        try:
            return run_local(
                job,
                program,
                watch=on_record,
                argv=argv,
                resume=self._resume_checkpoint,
                requested_job=self._job,
                roles=lambda job, opened: endpoint.proxy_role_overrides(),
                report_fd=writable,
                files=self._file_snapshot,
            )
        finally:
            actors.close()

    def _prepare_restart(self, lost: WorkersLost) -> None:
        """Prepares a restart from the newest checkpoint on the remaining nodes. Raises ``lost`` if a restart is
        impossible."""
        previous, directory = self._resume_checkpoint, self._run_directory
        if directory is None:  # the run has not begun
            raise lost
        self._log(lost.what)
        try:
            checkpoints = CheckpointStore(directory)
            resume = self._resume_checkpoint = (
                checkpoints.load_documents() if checkpoints.list_checkpoint_paths() else None
            )
            is_newer = resume is not None and (previous is None or resume.step > previous.step)
            self._failures_since_checkpoint = 1 if is_newer else self._failures_since_checkpoint + 1
            if self._failures_since_checkpoint > self._job.restarts:
                raise lost
            workers = msgspec.json.decode((directory / "run.json").read_bytes(), type=RunInfo).workers
            workers = max(workers, self._workers_before_shrinking)
            min_workers = max(self._job.min_workers or workers, self._job.pace.quorum)
            self._reserve_nodes_and_ports(replace(self._job, workers=workers), min_workers)
        except PacelineError:  # there is no intact checkpoint, or too few nodes are left
            raise lost from None
        workers, detail = self._nodes.job.workers, "no checkpoint yet: the run starts again"
        if resume is not None:
            detail = f"the run continues from step {resume.step}"
            for warning in resume.warnings:
                self._log(f"warning: {warning}; the checkpoint before it is used")
        self._log(f"{detail}, with {workers} worker{'s' * (workers != 1)}")

    def close(self) -> None:
        self._attempt_exit_stack.close()
        self._exit_stack.close()


def import_ray() -> Any:
    try:
        import ray
        import ray.util.scheduling_strategies
    except ImportError:
        raise ConfigError("--engine ray needs Ray, which is not installed", fix="pip install ray") from None
    return ray


def _connect_to_cluster(ray: Any, job: Job) -> None:
    """Connects to the cluster that the user has named, or to one that Ray finds on this machine, or starts one there.
    Raises HostError."""
    quiet = {"log_to_driver": False, "logging_level": "warning"}
    cluster_address = job.ray_address or os.environ.get("RAY_ADDRESS")
    try:
        # Ray may find a cluster whose head node was killed, so this checks that the head node answers.
        _check_ray_address_listening(cluster_address or ray._private.services.canonicalize_bootstrap_address("auto"))
        ray.init(address=cluster_address or "auto", **quiet)
    except (OSError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
        # Searches the text: Ray 2.60 copies the AuthenticationError's traceback into the message of another error.
        if "ray.exceptions.AuthenticationError" in "".join(traceback.format_exception(error)):
            raise HostError(
                f"the Ray cluster {f'at {cluster_address}' if cluster_address else 'on this machine'} requires its "
                f"authentication token",
                fix="set RAY_AUTH_MODE=token, and RAY_AUTH_TOKEN to what `ray get-auth-token` prints on the head node",
            ) from None
        if cluster_address:
            raise HostError(
                f"cannot connect to a Ray cluster at {cluster_address}: {str(error).strip().splitlines()[0]}",
                fix="check the address with `ray status` on the head node; or leave out --ray-address and RAY_ADDRESS",
            ) from None
        cpus = max(usable_cores(), int(job.processes * resources_per_worker(job)["CPU"]))
        ray.init(address="local", num_cpus=cpus, **quiet)


def _check_ray_address_listening(address: str) -> None:
    """Raises OSError if nothing listens at this address. Ray itself would try for ten minutes."""
    host, colon, port = address.removeprefix("ray://").rpartition(":")
    if colon and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), _CONNECT_TIMEOUT_S).close()


def _choose_coordinator_address(ray: Any, job: Job) -> AdvertisedAddress:
    if job.interface is not None:
        return detect_local_address(job.interface)
    if ray.util.client.ray.is_connected():  # a driver outside the cluster has no address in Ray
        return detect_local_address(None)
    return AdvertisedAddress(ray.util.get_node_ip_address(), "", "Ray's address of this node")
