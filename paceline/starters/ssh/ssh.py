"""Starts ``paceline run --hosts``: checks the machines, and starts an agent process on each over SSH.

launcher, proxies --report: "1 waits"--> agent_manager.py --> the machines' agents (agent.py) --> the worker
(remote_entrypoint.py)
   ^                                                                                        |
   +--------------------------- link: gradients, parameters, output ------------------------+
"""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

import msgspec

from paceline.config import NEVER, Job
from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.launcher.recorder import create_run_directory
from paceline.core.launcher.run_local import python_hash_seed
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.core.process.process_config import encode_job
from paceline.events import Record, Summary
from paceline.network.advertised_address import AdvertisedAddress, detect_local_address
from paceline.network.job_key import KEY_BYTES
from paceline.network.listener import open_listening_socket, reserve_port
from paceline.starters.coordinator_address import (
    describe_coordinator_address,
    reserve_proxy_ports,
    start_module_process,
    warn_insecure,
)
from paceline.starters.ssh import agent, host_report, ssh_hosts
from paceline.starters.ssh.agent_messages import AgentConfig, AgentCoordinatorChannel, RunHostDescription
from paceline.starters.ssh.ssh_coordinator import CoordinatorSteppedDownError, SshCoordinator, min_viable_workers
from paceline.starters.ssh.ssh_hosts import SSH_COMMAND, HostReport
from paceline.starters.ssh.ssh_paths import HostPythonAndPaths, HostRequirements, probe_and_sync_hosts

_AGENT_EXIT_TIMEOUT_S = 10.0  # time limit for this machine's agent to tell the other machines that the run has ended


class SshClusterRunner:
    """The hosts of one run. Call ``open`` first and ``close`` at the end."""

    def __init__(
        self, job: Job, resume: LoadedCheckpoint | None, snapshot: FileSnapshot, *, files: list[str], data: list[str]
    ) -> None:
        """``files``: the script and its modules. ``data``: other files and directories that the script may read."""
        self._file_snapshot = snapshot
        self._job, self._resume_checkpoint, self._source_files, self._data_paths = job, resume, files, data
        self._host_name_by_rank = ssh_hosts.parse_worker_hosts(job.hosts or "")
        self._local_host_names = ssh_hosts.local_names_and_addresses()
        # a remote worker 0 needs the file with the initial weights
        if job.begin_with is not None and self._host_name_by_rank[0] not in self._local_host_names:
            self._data_paths = [*data, os.path.abspath(job.begin_with)]
        self._host_names = list[str]()  # the names of the run's machines, this one first
        self._exit_stack = ExitStack()

    def open(self, log: Callable[[str], None]) -> None:
        """Checks what each host has, and reserves the proxies' ports. Raises ConfigError, HostError."""
        job = self._job
        advertised = detect_local_address(job.interface) if job.interface else None
        remote_hosts = [host for host in dict.fromkeys(self._host_name_by_rank) if host not in self._local_host_names]
        with open_listening_socket("", job.port) as endpoint:
            requirements = HostRequirements(
                self._source_files,
                self._data_paths,
                advertised.address if advertised else "",
                endpoint.getsockname()[1],
            )
            local_needs = replace(requirements, launcher_address="127.0.0.1")
            local_report = msgspec.convert(host_report.report(*local_needs.host_report_call_args), HostReport)
            self._setup_by_host = probe_and_sync_hosts(remote_hosts, requirements, local_report, log)
        for host, setup in self._setup_by_host.items():
            if setup.report.kills_at_logout and job.standby != "none":
                log(ssh_hosts.logout_kill_warning(host))
        errors = [
            ssh_hosts.launcher_unreachable_error(host, setup.report, requirements.launcher_port)
            for host, setup in self._setup_by_host.items()
            if not setup.report.can_reach_launcher
        ]
        for error in errors[:-1]:
            sys.stderr.write(f"error: {error}\n")
        if errors:
            raise errors[-1]
        if advertised is None:
            reason = f"as {remote_hosts[0]} sees this machine" if remote_hosts else "all workers are on this machine"
            advertised = AdvertisedAddress(
                self._setup_by_host[remote_hosts[0]].report.launcher_address if remote_hosts else "127.0.0.1",
                "",
                reason,
            )
        self._setup_by_host |= dict.fromkeys(self._local_host_names, HostPythonAndPaths(local_report))
        self._coordinator_address, self._reserved_port_sockets = (
            advertised.address,
            reserve_proxy_ports(advertised.address, job),
        )
        for sock in self._reserved_port_sockets:
            self._exit_stack.callback(sock.close)
        self._agent_port_socket = reserve_port(
            advertised.address, job.port + len(self._reserved_port_sockets) if job.port else 0
        )
        self._exit_stack.callback(self._agent_port_socket.close)
        log(
            describe_coordinator_address(
                advertised.address,
                advertised.reason,
                [*self._reserved_port_sockets, self._agent_port_socket],
                insecure=job.insecure,
            )
        )
        if job.insecure:
            warn_insecure()

    def run(self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        """Runs the job until it ends. Raises SteppedDownError if another machine has taken over the run."""
        config = self._build_agent_config(job, program, argv)
        parent_socket, child_socket = socket.socketpair()
        self._agent_port_socket.close()  # releases the reserved port, at which this machine's agent will listen
        with child_socket:
            agent_process = start_module_process(
                agent.AGENT_MODULE,
                config,
                child_socket.fileno(),
                pass_fds=(child_socket.fileno(),),
                start_new_session=True,
            )
        wait_s = _AGENT_EXIT_TIMEOUT_S
        try:
            coordinator = SshCoordinator(
                config,
                AgentCoordinatorChannel(parent_socket),
                config.host_by_rank,
                job.workers,
                self._reserved_port_sockets,
                self._start_remote_agent,
            )
            return coordinator.run(self._resume_checkpoint, watch)
        except CoordinatorSteppedDownError:
            wait_s = 0.0
            raise
        finally:
            self.close()
            with suppress(subprocess.TimeoutExpired):
                agent_process.wait(wait_s)

    def _build_agent_config(self, job: Job, program: Script, argv: Sequence[str]) -> AgentConfig:
        if job.begin_with is not None:  # a relative path is also valid in a host's copy of the working directory
            job = replace(job, begin_with=os.path.relpath(job.begin_with))
        directory = (
            create_run_directory(job) if self._resume_checkpoint is None else self._resume_checkpoint.path.parent.parent
        )
        self._host_names = [
            "localhost",
            *(host for host in dict.fromkeys(self._host_name_by_rank) if host not in self._local_host_names),
        ]
        hosts = [
            RunHostDescription(
                display_name=self._coordinator_address if name == "localhost" and len(self._host_names) > 1 else name,
                host_id=setup.report.host_id,
                cores=setup.report.cores,
                script=setup.remote_path(str(program.path)),
                args=tuple(map(setup.translate_path_in_argument, program.args)),
                run_directory=setup.remote_path(str(directory)),
            )
            for name in self._host_names
            for setup in [self._setup_by_host[name]]
        ]
        required_workers = min_viable_workers(job) if len(hosts) > 1 else job.workers
        can_continue = job.data == "shared" and job.checkpoint_every != NEVER
        return AgentConfig(
            session_id=secrets.token_hex(8),
            job_key_hex=secrets.token_hex(KEY_BYTES),  # each run has a key of its own, which only its processes know
            encoded_job=encode_job(job),
            argv=tuple(argv),
            hash_seed=python_hash_seed(job, self._resume_checkpoint),
            hosts=tuple(hosts),
            host_by_rank=tuple(
                0 if host in self._local_host_names else self._host_names.index(host)
                for host in self._host_name_by_rank
            ),
            min_workers=required_workers,
            has_standby=can_continue and job.standby != "none",
            agent_addresses=(
                (self._coordinator_address, self._agent_port_socket.getsockname()[1]),
                *[None] * (len(hosts) - 1),
            ),
            file_snapshot=self._file_snapshot,
        )

    def _start_remote_agent(self, config: AgentConfig) -> subprocess.Popen[bytes]:
        """Starts the agent process of another machine over SSH."""
        host = self._host_names[config.host_index]
        setup = self._setup_by_host[host]
        ssh_prefix = (*SSH_COMMAND, host, ssh_hosts.cd_and_exec_prefix(setup.remote_path(os.getcwd())))
        output: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True}
        return start_module_process(
            agent.AGENT_MODULE, config, ssh_prefix=ssh_prefix, python=setup.python_command, **output
        )

    def close(self) -> None:
        self._exit_stack.close()
