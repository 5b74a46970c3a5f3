"""Starts the processes of a ``--hosts`` run through the machines' agents, and tells the launcher which machines are
lost, and which are back."""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

import msgspec

from paceline.config import Job
from paceline.core.checkpoint.checkpoint_reader import LoadedCheckpoint
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import decode_job
from paceline.errors import Interrupted, PacelineError, ServerLost, WorkersLost, format_warning
from paceline.events import Record
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.protocol import messages
from paceline.protocol.hosts.restart_policy import (
    choose_server_hosts,
    move_ranks_to_available_hosts,
    order_ranks_by_availability,
)
from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.agent.agent_messages import (
    HOST_UNREACHABLE_EXIT_CODE,
    AgentConfig,
    StartWorker,
    TrainingProgress,
)
from paceline.starters.agent.progress_counter import ProgressCounter
from paceline.starters.coordinator_address import reserve_file_port, worker_and_server_ports
from paceline.starters.launcher_client import LauncherClient
from paceline.starters.ssh.agent_manager import RESTART_DELAY_S, AgentManager
from paceline.starters.ssh.scale_hosts import ScaleHostsListener
from paceline.starters.ssh.ssh_hosts import never_connected_error, threads_per_worker
from paceline.starters.starter import Placement, ProcessEnded, ProcessId
from paceline.starters.task_factory import TaskFactory

# time limit for a worker's first connection; a slow machine needs a minute to import torch
_FIRST_CONNECT_TIMEOUT_S = 180.0
_HOST_LOSS_WAIT_S = 4.0  # after a server or stage is lost, how long to wait for news that its whole machine is lost
_UNREACHABLE_RETRY_DELAY_S = 600.0  # pause before retrying a worker that could not connect, as behind a firewall
_POLL_INTERVAL_S = 0.1


class SshStarter:
    """The ``Starter`` for ``--hosts``. ``host_by_rank``: as in ``AgentConfig``. ``available_hosts``: the machines on
    which training begins. ``reserved_port_sockets``: the sockets that reserve the proxies' ports."""

    def __init__(
        self,
        config: AgentConfig,
        agents: AgentManager,
        scale_listener: ScaleHostsListener,
        host_by_rank: Sequence[int],
        available_hosts: Collection[int],
        reserved_port_sockets: Sequence[socket.socket],
    ) -> None:
        self._config = config
        self._agents = agents
        self._scale_listener = scale_listener
        self._host_by_rank = host_by_rank
        self._available_hosts = available_hosts
        self._requested_job = decode_job(config.encoded_job)
        self._reserved_port_sockets = reserved_port_sockets
        self._launcher: LauncherClient | None = None  # None until training has started for the first time
        self._attempts = count(1)
        self._exit_stack = ExitStack()
        self._last_sent_progress: TrainingProgress | None = None

    @property
    def can_restart(self) -> bool:
        return not self._agents.should_stop_training

    def place(self, resume: LoadedCheckpoint | None) -> Placement:
        config = self._config
        if self._launcher is not None:
            self._available_hosts = self._wait_for_surviving_hosts(self._launcher)
        self._host_by_rank, num_ranks = order_ranks_by_availability(
            self._host_by_rank, self._available_hosts, config.min_workers * self._requested_job.stages
        )
        job = self._fit_job_to_hosts(num_ranks // self._requested_job.stages)
        self._job = job
        self._due_time_s_by_process = dict[ProcessId, float]()  # process to start -> the earliest time for its start
        # Start attempt -> process; only each process's newest attempt.
        self._process_by_attempt = dict[int, ProcessId]()
        # for each rank that is currently out of the run: the earliest time at which it may join
        self._rejoin_time_s_by_rank = dict.fromkeys(range(num_ranks, len(self._host_by_rank)), 0.0)
        # Rank that the launcher must remove -> seconds until it may join again.
        self._rejoin_delay_by_rank_to_remove = dict[int, float]()
        self._moved_ranks = set[int]()  # ranks that have moved to another machine since ``place``
        self._has_reported_lost_parameters = False
        self._progress_counter = ProgressCounter(config.run_directory, 0 if resume is None else resume.step)
        hosts = [config.hosts[host] for host in self._host_by_rank[:: job.stages]]
        ports, server_ports = worker_and_server_ports(
            job, self._reserved_port_sockets[: job.worker_limit + len(job.servers_elsewhere)]
        )
        address = self._reserved_port_sockets[0].getsockname()[0]
        endpoints = ProxyEndpoints(
            address,
            ports,
            os.urandom(8).hex(),
            os.getpid(),
            job.insecure,
            server_ports,
            _FIRST_CONNECT_TIMEOUT_S,
            tuple(host.display_name for host in hosts),
            reserve_file_port(address, job, self._exit_stack) if len(config.hosts) > 1 else 0,
        )
        placement = Placement(job, endpoints)
        self._tasks = TaskFactory(placement, [host.host_id for host in hosts], config.job_key_hex, config.hash_seed)
        self._exit_stack.callback(self._tasks.close)
        return placement

    def _wait_for_surviving_hosts(self, launcher: LauncherClient) -> Collection[int]:
        """Returns the connected machines. First waits a moment, since a dead process may be noticed before its machine
        is known to be lost. With pipeline stages, waits for all their machines. Raises WorkersLost if one does not
        return, Interrupted if the run is stopped."""
        agents = self._agents
        start_s = time.monotonic()
        needed_hosts = set(self._host_by_rank) if self._job.stages > 1 else set()
        has_lost_host = False
        while True:
            agents.poll(launcher)
            waited_s = time.monotonic() - start_s
            has_lost_host |= any(map(agents.is_lost, self._available_hosts))
            if agents.should_stop_training:
                raise Interrupted.during("returning to its last checkpoint")
            if not needed_hosts <= set(agents.connected_hosts):
                if waited_s > self._job.return_timeout:
                    raise WorkersLost("a machine with pipeline stages has not returned")
            elif has_lost_host or waited_s > _HOST_LOSS_WAIT_S:
                return agents.connected_hosts
            time.sleep(_POLL_INTERVAL_S)

    def _fit_job_to_hosts(self, num_workers: int) -> Job:
        """Returns the job adapted to the available machines, and chooses the servers' hosts. If a machine with workers
        has taken over, it runs servers too."""
        config = self._config
        job = self._requested_job
        if job.is_ddp_script:
            self._server_hosts = [config.host_index]
            return job
        worker_hosts = set(config.host_by_rank) if job.servers_apart else set()
        self._server_hosts = choose_server_hosts(
            config.host_index, self._available_hosts, worker_hosts, job.server_hosts
        )
        return replace(
            job,
            workers=num_workers,
            min_workers=config.min_workers if config.min_workers < job.workers else job.setting("min_workers"),
            server_hosts=len(self._server_hosts),
            servers_apart=job.servers_apart and config.host_index not in worker_hosts,
        )

    def _host_of(self, process: ProcessId) -> int:
        if process.role == "server":
            return self._server_hosts[process.rank % len(self._server_hosts)]
        return self._host_by_rank[process.rank * self._job.stages + process.stage]

    def record_progress(self, record: Record) -> None:
        """Counts the steps and samples in ``record``. May be called while other methods run."""
        self._progress_counter.add_record(record)

    # --- processes ---

    def start(self, process: ProcessId) -> None:
        self._forget(process)
        self._due_time_s_by_process[process] = 0.0

    def stop(self, process: ProcessId) -> None:
        self._forget(process)
        self._rejoin_time_s_by_rank[process.rank] = time.monotonic() + RESTART_DELAY_S

    def _forget(self, process: ProcessId) -> None:
        self._due_time_s_by_process.pop(process, None)
        self._process_by_attempt = {
            attempt: started for attempt, started in self._process_by_attempt.items() if started != process
        }

    def poll(self, launcher: LauncherClient) -> Iterator[ProcessEnded]:
        # On the first poll, report the ranks that a takeover has moved.
        if self._launcher is None and self._job.is_ddp_script:
            for rank, host in enumerate(self._config.host_by_rank):
                if host != self._host_by_rank[rank]:
                    self._report_move(launcher, rank, host)
        self._launcher = launcher
        for exited in self._agents.poll(launcher):
            if (process := self._process_by_attempt.pop(exited.attempt, None)) is None:
                continue
            self._agents.record_restart_failure(exited)
            if exited.exit_code == HOST_UNREACHABLE_EXIT_CODE:
                self._due_time_s_by_process[process] = time.monotonic() + RESTART_DELAY_S
            else:
                host_name = self._agents.host_name(self._host_of(process))
                yield ProcessEnded(process, exited.exit_code, exited.last_output, host_name)
        if self._agents.new_coordinator_host is not None:
            return
        self._request_due_starts()
        self._fail_if_parameters_lost(launcher)
        self._update_worker_membership(launcher)
        self._scale_listener.serve_pending_requests(launcher)
        if (progress := self._progress_counter.poll()) is not None and progress != self._last_sent_progress:
            self._last_sent_progress = progress
            self._agents.send(progress)

    def _request_due_starts(self) -> None:
        for process, due_time_s in list(self._due_time_s_by_process.items()):
            if time.monotonic() >= due_time_s and self._host_of(process) in self._agents.connected_hosts:
                del self._due_time_s_by_process[process]
                self._process_by_attempt[attempt := next(self._attempts)] = process
                self._agents.send(StartWorker(self._host_of(process), attempt, self._make_task(process)))

    def _make_task(self, process: ProcessId) -> RemoteProcessTask:
        config = self._config
        job = self._job
        host_index = self._host_of(process)
        host = config.hosts[host_index]
        num_processes = self._host_by_rank.count(host_index) or len(
            job.servers_on(self._server_hosts.index(host_index))
        )
        threads = threads_per_worker(job.threads, host.cores, num_processes, host.max_threads)
        task = self._tasks.make_task(process, Script(Path(host.script), host.args), threads)
        task = msgspec.structs.replace(task, host_name=host.display_name)
        if process.role == "server" or job.stages > 1:
            return task
        if job.is_ddp_script:
            return self._adapt_task_to_ddp_script(task)
        standby = min(set(self._host_by_rank[: job.workers]) - {config.host_index}, default=None)
        local_rank = self._host_by_rank[: process.rank].count(host_index)
        is_standby = config.has_standby and host_index == standby and not local_rank
        return msgspec.structs.replace(task, local_rank=local_rank, is_standby=is_standby)

    def _adapt_task_to_ddp_script(self, task: RemoteProcessTask) -> RemoteProcessTask:
        """Gives a torchrun script the hosts and local ranks with which the run began, since its seeds, shards and
        replay may depend on LOCAL_RANK. No worker saves the last step in a takeover, since the standby machine lacks
        the newest data that the ranks would need for their replay."""
        first_hosts = self._config.host_by_rank
        return msgspec.structs.replace(
            task,
            local_rank=first_hosts[: task.rank].count(first_hosts[task.rank]),
            script_host_by_rank=tuple(self._config.hosts[host].host_id for host in first_hosts),
            # A moved rank joins no all-reduce: the other workers expect it on its former machine.
            tcp_store_port=0 if task.rank in self._moved_ranks else task.tcp_store_port,
        )

    def on_start_failure(self, ended: ProcessEnded) -> PacelineError | None:
        process = ended.process
        host = self._host_of(ended.process)
        output = ended.last_output or f"none; exit code {ended.exit_code}"
        error = never_connected_error(str(process), self._agents.host_name(host), output)
        is_needed = process.role == "server" or self._job.is_ddp_script
        if self._agents.has_ssh_access or host == self._config.host_index or is_needed:
            return error
        assert self._launcher is not None  # after a takeover, the run continues without this worker
        self._launcher.notify_user(f"warning: {error}")
        self._rejoin_delay_by_rank_to_remove[process.rank] = _UNREACHABLE_RETRY_DELAY_S
        return None

    def release(self) -> None:
        """Frees the resources of ``place``. Processes exit when their links end; the agents kill any that remain."""
        self._exit_stack.close()

    # --- lost machines ---

    def _fail_if_parameters_lost(self, launcher: LauncherClient) -> None:
        """Ends this attempt to train if a machine with servers or stages is lost, without waiting for links to time
        out."""
        hosts = self._host_by_rank if self._job.stages > 1 else self._server_hosts[1:]
        if not self._has_reported_lost_parameters and (lost := [*filter(self._agents.is_lost, hosts)]):
            name = self._agents.host_name(lost[0])
            self._has_reported_lost_parameters = True
            if self._job.stages > 1:
                fix = "check that machine; --reconnect-timeout S waits longer for it"
                launcher.fail_run(WorkersLost(f"the layers on {name} are lost", why="it does not answer", fix=fix))
            else:
                launcher.fail_run(ServerLost(f"the servers on {name} are lost", why="it does not answer"))

    def _update_worker_membership(self, launcher: LauncherClient) -> None:
        """Removes the workers of lost machines if enough workers remain, and re-adds them when their machine is
        back."""
        agents = self._agents
        now_s = time.monotonic()
        if self._config.min_workers == self._requested_job.workers:
            return
        if self._job.is_ddp_script:
            self._move_ranks_of_lost_hosts(launcher)
            return
        present = agents.connected_hosts
        has_enough_workers = sum(host in present for host in self._host_by_rank) >= self._config.min_workers
        for rank, host in enumerate(self._host_by_rank):
            if agents.is_lost(host) and has_enough_workers and rank not in self._rejoin_time_s_by_rank:
                self._rejoin_delay_by_rank_to_remove.setdefault(rank, RESTART_DELAY_S)
            change = partial(messages.HostStatusChanged, rank, agents.host_name(host))
            if rank in self._rejoin_delay_by_rank_to_remove:
                if launcher.try_request(change(is_reconnected=False)):
                    self._forget(ProcessId("worker", rank))
                    self._rejoin_time_s_by_rank[rank] = now_s + self._rejoin_delay_by_rank_to_remove.pop(rank)
            elif (
                host in present
                and now_s >= self._rejoin_time_s_by_rank.get(rank, math.inf)
                and launcher.try_request(change(is_reconnected=True))
            ):
                del self._rejoin_time_s_by_rank[rank]

    def _move_ranks_of_lost_hosts(self, launcher: LauncherClient) -> None:
        """Moves the ranks of lost machines permanently to the remaining machines, and starts them there."""
        agents = self._agents
        remaining = [host for host in self._host_by_rank if not agents.is_lost(host)]
        targets = move_ranks_to_available_hosts(self._host_by_rank, remaining, self._config.host_index)
        for rank, (host, target) in enumerate(zip(self._host_by_rank, targets, strict=True)):
            name = agents.host_name(host)
            if host != target and launcher.try_request(messages.HostStatusChanged(rank, name, is_reconnected=False)):
                self._host_by_rank = [*self._host_by_rank[:rank], target, *self._host_by_rank[rank + 1 :]]
                self._moved_ranks.add(rank)
                self.start(ProcessId("worker", rank))
                self._report_move(launcher, rank, host)

    def _report_move(self, launcher: LauncherClient, rank: int, former_host: int) -> None:
        old, new = map(self._agents.host_name, (former_host, self._host_by_rank[rank]))
        launcher.enqueue(messages.HostStatusChanged(rank, new, is_reconnected=True))
        launcher.notify_user(f"worker {rank} moves from {old} to {new}, and uses that machine's files")
        if not rank:
            what = f"the files that worker 0 has written on {old} are missing, unless {new} shares them"
            why = "a script that loads one, as the Trainer does with load_best_model_at_end, gets another result"
            launcher.notify_user(format_warning(what, why=why, fix=f"copy them to {new} before the script needs them"))
