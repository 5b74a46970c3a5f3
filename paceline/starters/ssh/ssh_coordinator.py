"""Runs the coordinator of a ``--hosts`` run: in ``paceline run`` (ssh.py), or on a machine that has taken over."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from paceline.config import Job
from paceline.core.checkpoint.checkpoints import CheckpointStore, LoadedCheckpoint
from paceline.core.epochs import epoch_hashes, reduce_history
from paceline.core.launcher.run_local import run_local
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import decode_job
from paceline.errors import HostError, Interrupted, NotBack, PacelineError, ServerLost, UsageError
from paceline.events import Metric, Notice, Record, Started, Summary, read_records
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.job_key import KEY_ENV_VAR, KEY_FILE_ENV_VAR
from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.coordinator_address import start_tcp_store_server, worker_and_server_ports
from paceline.starters.ssh.agent_manager import AgentManager, AgentStarter
from paceline.starters.ssh.agent_messages import AgentConfig, AgentCoordinatorChannel, TrainingProgress
from paceline.starters.ssh.ssh_hosts import threads_per_worker

NO_CHECKPOINT_TEXT = "from the start, as there is no checkpoint,"
_FIRST_CONNECT_TIMEOUT_S = 180.0  # time limit for a worker's first connection: a slow machine imports torch in a minute


class CoordinatorSteppedDownError(PacelineError):
    """Raised if this coordinator steps down, because another machine's coordinator has trained on more samples."""

    def __init__(self, host: str, directory: Path) -> None:
        super().__init__(f"{host} has trained on more samples, and continues the run; this machine joins it")
        self.run_directory = directory


def min_viable_workers(job: Job) -> int:
    """Returns the fewest workers with which the run can continue. If each worker has its own data, all are needed."""
    for workers in range(job.min_workers or 1, job.workers) if job.data == "shared" else ():
        with suppress(UsageError):  # the job is invalid with so few workers, for example below its quorum
            return replace(job, workers=workers).workers
    return job.workers


@dataclass(frozen=True)
class SshCoordinator:
    """Runs the coordinator on this machine.

    ``host_by_rank``: the host index of each rank; only the first ``num_workers`` ranks start at once.
    ``reserved_port_sockets``: sockets that reserve a port for each rank's proxy.
    """

    config: AgentConfig
    agent_channel: AgentCoordinatorChannel
    host_by_rank: Sequence[int]
    num_workers: int
    reserved_port_sockets: Sequence[socket.socket]
    start_agent_fn: AgentStarter | None = None

    def run(self, resume: LoadedCheckpoint | None, watch: Callable[[Record], None], notice: str = "") -> Summary:
        """Trains until the run ends. Restarts from the newest checkpoint whenever embedding servers are lost.

        ``notice``: a first line for the run's event log. Raises the run's error, or SteppedDownError if another machine
        takes over.
        """
        config, summaries = self.config, list[Summary]()
        agents = AgentManager(config, self.agent_channel, self.start_agent_fn)

        def on_record(record: Record) -> None:
            if isinstance(record, Summary):
                summaries[:] = [record]  # each restart from a checkpoint produces a summary; only the last is shown
            elif agents.new_coordinator_host is None or not isinstance(record, Notice):
                watch(record)

        os.environ.pop(KEY_FILE_ENV_VAR, None)
        os.environ[KEY_ENV_VAR] = config.job_key_hex  # the proxy processes read the job key from the environment
        try:
            return self._train_with_restarts(agents, resume, on_record, notice)
        except PacelineError as error:
            if agents.new_coordinator_host is not None:
                # the run continues on another machine, so it has no summary yet
                (config.run_directory / "summary.json").unlink(missing_ok=True)
                raise CoordinatorSteppedDownError(
                    config.hosts[agents.new_coordinator_host].display_name, config.run_directory
                ) from None
            if agents.failover_host_name is not None:
                what = f"this machine shuts down, and {agents.failover_host_name} continues the run"
                raise HostError(what, fix="to join it again later: paceline attach") from None
            if isinstance(error, NotBack):
                error.why = agents.restart_failure_reason or error.why
                error.fix = "check that machine; --reconnect-timeout S waits longer for it"
                if config.min_workers > 1 and not decode_job(config.encoded_job).is_ddp_script:
                    error.fix += f", --min-workers {config.min_workers - 1} trains on without it"
            raise
        finally:
            del os.environ[KEY_ENV_VAR]
            agents.close()
            if summaries and agents.new_coordinator_host is None:
                watch(summaries[0])

    def _train_with_restarts(
        self, agents: AgentManager, resume: LoadedCheckpoint | None, watch: Callable[[Record], None], notice: str
    ) -> Summary:
        """Trains, and restarts from the newest checkpoint when a server is lost.

        Raises ServerLost after more than ``--restarts`` losses without a newer checkpoint.
        """
        coordinator, job, num_failures = self, decode_job(self.config.encoded_job), 0
        while True:
            try:
                return coordinator._run_training_attempt(agents, resume, watch, notice)
            except ServerLost as lost:
                if lost.stopped_by or agents.should_stop_training:
                    raise
                try:
                    previous, resume = resume, latest_checkpoint_or_reset(self.config.run_directory)
                    is_newer = resume is not None and (previous is None or resume.step > previous.step)
                    num_failures = 1 if is_newer else num_failures + 1
                    if num_failures > job.restarts:
                        raise
                    coordinator = coordinator._copy_with_only_hosts(agents.wait_for_surviving_hosts())
                except KeyboardInterrupt:
                    raise Interrupted("stopped while the run was returning to its last checkpoint") from None
                resume_text = NO_CHECKPOINT_TEXT if resume is None else f"from the checkpoint of step {resume.step:,}"
                notice = (
                    f"{lost.what.partition(',')[0]}; the run continues {resume_text} with {coordinator.num_workers} "
                    f"worker"
                )
                notice += "s" * (coordinator.num_workers != 1)

    def _copy_with_only_hosts(self, hosts: Collection[int]) -> SshCoordinator:
        """Returns a copy of this object that starts only the workers on ``hosts``, and gives them the lowest ranks.

        If these workers are too few to train, the run waits for all workers instead.
        """
        surviving_ranks = [host for host in self.host_by_rank if host in hosts]
        if len(surviving_ranks) < self.config.min_workers:
            return replace(self, num_workers=len(self.host_by_rank))
        return replace(
            self,
            host_by_rank=[*surviving_ranks, *(host for host in self.host_by_rank if host not in hosts)],
            num_workers=len(surviving_ranks),
        )

    def _run_training_attempt(
        self, agents: AgentManager, resume: LoadedCheckpoint | None, watch: Callable[[Record], None], notice: str
    ) -> Summary:
        config, requested_job = self.config, decode_job(self.config.encoded_job)
        job = replace(requested_job, workers=self.num_workers)
        if config.min_workers < requested_job.workers:
            job = replace(job, min_workers=config.min_workers)
        names = tuple(config.hosts[host].display_name for host in self.host_by_rank)
        address, ports = (
            self.reserved_port_sockets[0].getsockname()[0],
            worker_and_server_ports(job, self.reserved_port_sockets)[0],
        )
        endpoint = ProxyEndpoints(
            address,
            ports,
            os.urandom(8).hex(),
            os.getpid(),
            job.insecure,
            connect_timeout_s=_FIRST_CONNECT_TIMEOUT_S,
            worker_host_names=names,
        )
        initial_progress, local_host = (
            _progress_at_checkpoint(config.run_directory, resume),
            config.hosts[config.host_index],
        )

        def on_record(record: Record) -> None:
            if isinstance(record, Started):
                agents.training_progress = initial_progress
            elif isinstance(record, Metric) and agents.training_progress is not None:
                agents.training_progress = TrainingProgress(
                    record.step, agents.training_progress.samples + max(record.samples, 1)
                )
            watch(record)

        readable, writable = os.pipe()
        agents.begin_training_attempt(
            self.host_by_rank, self.num_workers, _WorkerTaskFactory(self, job, endpoint), readable
        )
        if notice:
            agents.notify_user(notice)
        return run_local(
            job,
            Script(Path(local_host.script), local_host.args),
            watch=on_record,
            argv=config.argv,
            resume=resume,
            requested_job=requested_job,
            roles=lambda job, opened: endpoint.proxy_role_overrides(),
            report_fd=writable,
            directory=config.run_directory,
            files=config.file_snapshot,
        )


def latest_checkpoint_or_reset(directory: Path) -> LoadedCheckpoint | None:
    """Returns the checkpoint from which a run continues.

    If there is none, the run starts again: deletes its records of past epochs and sums, and returns None.
    """
    checkpoints = CheckpointStore(directory)
    if checkpoints.list_checkpoint_paths():
        return checkpoints.load_documents()
    for name in (epoch_hashes.FILE_NAME, reduce_history.FILE_NAME):
        (directory / name).unlink(missing_ok=True)
    return None


def _progress_at_checkpoint(directory: Path, resume: LoadedCheckpoint | None) -> TrainingProgress:
    if resume is None:
        return TrainingProgress(0, 0)
    metrics = read_records(directory / "metrics.jsonl", Metric)
    return TrainingProgress(
        resume.step, sum(max(metric.samples, 1) for metric in metrics if metric.step <= resume.step)
    )


class _WorkerTaskFactory:
    """A callable that maps a rank to the description of the worker process to start."""

    def __init__(self, coordinator: SshCoordinator, job: Job, endpoint: ProxyEndpoints) -> None:
        self._agent_config, self._host_index_by_rank, self._job, self._proxy_endpoints = (
            coordinator.config,
            coordinator.host_by_rank,
            job,
            endpoint,
        )
        self._tcp_store: Any = None  # torch's TCPStore, through which workers of several hosts find each other

    def __call__(self, rank: int) -> RemoteProcessTask:
        config, job, endpoint, host_index = (
            self._agent_config,
            self._job,
            self._proxy_endpoints,
            self._host_index_by_rank[rank],
        )
        host = config.hosts[host_index]
        ranks = self._host_index_by_rank[: job.workers] if rank < job.workers else self._host_index_by_rank
        hosts = tuple(config.hosts[rank_host].host_id for rank_host in ranks)
        needs_store = rank < job.workers and len(set(hosts)) > 1 and (job.workers > 2 or job.codec != "none")
        standby = min(set(self._host_index_by_rank[: job.workers]) - {config.host_index}, default=None)
        if self._tcp_store is None and needs_store:  # two workers without a codec need no TCPStore
            self._tcp_store = start_tcp_store_server(endpoint.host)
        return RemoteProcessTask(
            is_server=False,
            rank=rank,
            stage=0,
            proxy_port=endpoint.worker_ports[rank],
            endpoint=endpoint,
            script=host.script,
            args=host.args,
            threads=threads_per_worker(job.threads, host.cores, self._host_index_by_rank.count(host_index)),
            hash_seed=config.hash_seed,
            job_key_hex="" if job.insecure else config.job_key_hex,
            num_workers=job.workers,
            num_stages=1,
            num_micro_batches=1,
            tcp_store_port=self._tcp_store.port if needs_store else 0,
            seed=job.seed,
            host_by_rank=hosts,
            local_rank=self._host_index_by_rank[:rank].count(host_index),
            is_standby=config.has_standby and host_index == standby and rank == ranks.index(host_index),
        )
