"""Starts ``paceline run --hosts``: checks the machines, and starts an agent process on each over SSH.

supervisor --> ssh_starter.py --> the machines' agents (agent.py) --> the worker (remote_entrypoint.py)
"""

from __future__ import annotations

import os
import platform
import secrets
import shlex
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

import msgspec

from paceline.config import NEVER, Job
from paceline.config.forwarded_variables import encode_variables
from paceline.core.checkpoint.checkpoint_reader import LoadedCheckpoint
from paceline.core.launcher.recorder import create_run_directory
from paceline.core.launcher.run_files import write_errors_as_host_error
from paceline.core.launcher.run_local import python_hash_seed
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.core.process.machine_directories import copy_name
from paceline.core.process.process_config import encode_job
from paceline.errors import Interrupted, PacelineError, format_warning
from paceline.events import Record, Summary
from paceline.hosts.files.file_planner import plan_files, withhold_private_files
from paceline.network.advertised_address import AdvertisedAddress, detect_local_address
from paceline.network.job_key import KEY_BYTES
from paceline.network.listener import open_listening_socket
from paceline.network.shared_port import use_shared_port
from paceline.protocol.hosts.file_plan import PathRole
from paceline.starters.agent import agent
from paceline.starters.agent.agent_messages import AgentConfig, AgentCoordinatorChannel, RunHostDescription
from paceline.starters.coordinator_address import (
    describe_coordinator_address,
    reserve_proxy_ports,
    start_module_process,
    warn_insecure,
)
from paceline.starters.run_supervisor import describe_restart, latest_checkpoint_or_reset
from paceline.starters.ssh import host_report, ssh_hosts
from paceline.starters.ssh.part_fetching import fetch_parts_for_resume
from paceline.starters.ssh.port_check import require_open_ports
from paceline.starters.ssh.remote_hosts import RemoteHost, RunHosts
from paceline.starters.ssh.ssh_coordinator import (
    AGENT_EXIT_TIMEOUT_S,
    CoordinatorSteppedDownError,
    HostsChangedError,
    SshCoordinator,
    min_viable_workers,
)
from paceline.starters.ssh.ssh_hosts import SSH_COMMAND, HostReport
from paceline.starters.ssh.ssh_paths import HostPythonAndPaths, HostRequirements, probe_and_sync_hosts


class SshClusterRunner:
    """The hosts of one run. Call ``open`` first and ``close`` at the end."""

    def __init__(self, job: Job, resume: LoadedCheckpoint | None, snapshot: FileSnapshot, *, files: list[str]) -> None:
        """``files``: the script and its modules."""
        self._file_snapshot = snapshot
        self._source_files = files
        self._file_plan = plan_files(job, snapshot)
        self._job = job
        self._resume_checkpoint = resume
        self._run_directory = None if resume is None else resume.path.parent.parent
        self._local_host_names = ssh_hosts.local_names_and_addresses()
        self._exit_stack = ExitStack()

    @property
    def _host_name_by_rank(self) -> list[str]:
        job = self._job
        return ssh_hosts.hosts_of_worker_processes(job.hosts or "", job.server_hosts if job.servers_apart else 0)

    @property
    def _host_names(self) -> list[str]:
        """The run's machines, this one first."""
        names = dict.fromkeys(ssh_hosts.parse_worker_hosts(self._job.hosts or ""))
        return ["localhost", *(name for name in names if name not in self._local_host_names)]

    def _describe_requirements(self, address: str, port: int) -> HostRequirements:
        roles = self._file_plan.role_by_path
        included = [path for path, role in roles.items() if role is PathRole.INCLUDED]
        return HostRequirements(self._source_files, [*roles], address, port, included)

    def sync_hosts(self, log: Callable[[str], None]) -> None:
        """Copies to each host what it lacks, so that a later ``open`` is quick. Raises ConfigError, HostError."""
        ssh_hosts.check_hosts_fit_layout(self._job, self._local_host_names)
        self._probe_and_sync_hosts(self._describe_requirements("", 0), log)

    def _probe_and_sync_hosts(self, requirements: HostRequirements, log: Callable[[str], None]) -> HostReport:
        """Checks the other hosts, and copies missing files to them. Returns this machine's own ``HostReport``."""
        local_needs = replace(requirements, launcher_address="127.0.0.1")
        local_report = msgspec.convert(host_report.report(*local_needs.host_report_call_args), HostReport)
        self._setup_by_host = probe_and_sync_hosts(self._host_names[1:], requirements, local_report, log)
        return local_report

    def open(self, log: Callable[[str], None]) -> None:
        """Checks each host's software and files, and reserves the proxies' ports. Raises ConfigError, HostError."""
        job = self._job
        self._log = log
        ssh_hosts.check_hosts_fit_layout(job, self._local_host_names)
        advertised = detect_local_address(job.interface) if job.interface else None
        remote_hosts = self._host_names[1:]
        if job.port:
            require_open_ports(remote_hosts, advertised.address if advertised else "", job.port, log)
        with open_listening_socket("", job.port) as endpoint:
            address = advertised.address if advertised else ""
            requirements = self._describe_requirements(address, endpoint.getsockname()[1])
            local_report = self._probe_and_sync_hosts(requirements, log)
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
        self._coordinator_address = advertised.address
        self._reserved_port_sockets = reserve_proxy_ports(advertised.address, job)
        for sock in self._reserved_port_sockets:
            self._exit_stack.callback(sock.close)
        self._agent_port_socket = open_listening_socket(advertised.address, job.port)
        self._exit_stack.callback(self._agent_port_socket.close)
        log(
            describe_coordinator_address(
                advertised.address,
                advertised.reason,
                [*([] if job.port else self._reserved_port_sockets), self._agent_port_socket],
                insecure=job.insecure,
            )
        )
        if job.insecure:
            warn_insecure()

    def run(self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        """Runs the job until it ends. Raises CoordinatorSteppedDownError if another machine has taken over the run."""
        self._job = job
        notice = ""
        while True:
            try:
                return self._run_on_current_hosts(program, watch, argv, notice)
            except HostsChangedError as change:
                notice = self._change_hosts(change.job)

    def _change_hosts(self, job: Job) -> str:
        """Prepares to continue on the hosts of ``job``, or on the current hosts if that fails. Returns a notice for the
        user."""
        assert self._run_directory is not None
        previous_job, self._job, warning = self._job, job, ""
        try:
            self._resume_checkpoint = latest_checkpoint_or_reset(self._run_directory)
            try:
                self.open(self._log)
            except PacelineError as error:
                self.close()
                warning = format_warning(error.what, why=error.why, fix=error.fix) + "\n"
                self._job = previous_job
                self.open(self._log)
            if self._resume_checkpoint is not None:
                fetch_parts_for_resume(self._resume_checkpoint, self._job, previous_job.hosts or "", self._log)
        except KeyboardInterrupt:
            raise Interrupted.during("moving to other machines") from None
        return f"{warning}{describe_restart(self._resume_checkpoint, self._job.workers)} on {self._job.hosts}"

    def _run_on_current_hosts(
        self, program: Script, watch: Callable[[Record], None], argv: Sequence[str], notice: str
    ) -> Summary:
        config = self._build_agent_config(self._job, program, argv)
        self._save_hosts(config)
        self._exit_stack.enter_context(use_shared_port(self._coordinator_address, self._job.port, config.session_id))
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
        wait_s = AGENT_EXIT_TIMEOUT_S
        try:
            coordinator = SshCoordinator(
                config,
                AgentCoordinatorChannel(parent_socket),
                config.host_by_rank,
                range(len(config.hosts)),
                self._reserved_port_sockets,
                self._start_remote_agent,
            )
            return coordinator.run(self._resume_checkpoint, watch, notice)
        except CoordinatorSteppedDownError:
            wait_s = 0.0
            raise
        finally:
            self.close()
            with suppress(subprocess.TimeoutExpired):
                agent_process.wait(wait_s)

    def _build_agent_config(self, job: Job, program: Script, argv: Sequence[str]) -> AgentConfig:
        # make the path relative, so that it also works in a host's copy of the working directory
        if job.begin_with is not None:
            job = replace(job, begin_with=os.path.relpath(job.begin_with))
        directory = self._run_directory or create_run_directory(job)
        self._run_directory = directory
        hosts = [
            RunHostDescription(
                display_name=self._coordinator_address if name == "localhost" and len(self._host_names) > 1 else name,
                host_id=setup.report.host_id,
                cores=setup.report.cores,
                script=setup.remote_path(str(program.path)),
                args=tuple(map(setup.translate_path_in_argument, program.args)),
                run_directory=setup.remote_path(str(directory)),
                attach_command=shlex.join(
                    [*setup.paceline_command, "attach", setup.remote_path(os.path.abspath(directory))]
                ),
                max_threads=ssh_hosts.thread_limit(setup.report.omp_num_threads),
            )
            for name in self._host_names
            for setup in [self._setup_by_host[name]]
        ]
        required_workers = min_viable_workers(job) if len(hosts) > 1 else job.workers
        has_all_data = job.data == "shared" or job.is_ddp_script
        can_continue = has_all_data and job.checkpoint_every != NEVER and job.stages == 1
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
            variables=encode_variables(job.env),
            copy_name=copy_name(),
        )

    def _save_hosts(self, config: AgentConfig) -> None:
        """Saves what later commands need to reach the machines that may take over. Raises HostError."""
        can_take_over = config.has_standby and sum(map(bool, config.host_by_rank)) >= config.min_workers
        others = tuple(
            RemoteHost(
                name,
                index,
                tuple(setup.python_command),
                setup.remote_path(os.getcwd()),
                setup.remote_path(os.path.abspath(config.run_directory)),
            )
            for index, name in enumerate(self._host_names)
            for setup in [self._setup_by_host[name]]
            if index and can_take_over
        )
        hosts = RunHosts(config.session_id, platform.node(), config.hosts[0].display_name, os.getcwd(), others)
        with write_errors_as_host_error(config.run_directory):
            hosts.save(config.run_directory)

    def _start_remote_agent(self, config: AgentConfig) -> subprocess.Popen[bytes]:
        """Starts the agent process of another machine over SSH."""
        host = self._host_names[config.host_index]
        setup = self._setup_by_host[host]
        config = msgspec.structs.replace(
            config, file_snapshot=withhold_private_files(config.file_snapshot, self._file_plan)
        )
        ssh_prefix = (*SSH_COMMAND, host, ssh_hosts.cd_and_exec_prefix(setup.remote_path(os.getcwd())))
        output: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True}
        return start_module_process(
            agent.AGENT_MODULE, config, ssh_prefix=ssh_prefix, python=setup.python_command, **output
        )

    def close(self) -> None:
        self._exit_stack.close()
