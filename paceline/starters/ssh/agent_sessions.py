"""Starts the agents of other machines over SSH, and again when a machine is lost."""

from __future__ import annotations

import math
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from queue import SimpleQueue

from msgspec.structs import replace

from paceline.errors import PacelineError
from paceline.protocol.hosts.member_table import FIRST_HOST, Member, MemberTable
from paceline.starters.agent.agent_config import AgentConfig
from paceline.starters.agent.agent_messages import WorkerExited
from paceline.starters.agent.agent_requests import issue_ticket
from paceline.starters.agent.agent_start import AGENT_MODULE, RUN_FINISHED_EXIT_CODE
from paceline.starters.agent.cluster_monitor import never_connected_error
from paceline.starters.agent.rank_tracker import RESTART_DELAY_S
from paceline.starters.agent.worker_processes import ProcessTracker
from paceline.starters.coordinator_address import start_module_process
from paceline.starters.ssh.ssh_hosts import SSH_COMMAND, is_ssh_server_overloaded


class AgentSessions:
    """``python_by_host``: the command that starts Python on each machine whose first agent this process starts. Call
    ``close`` at the end."""

    def __init__(self, config: AgentConfig, python_by_host: Mapping[int, Sequence[str]]) -> None:
        self._config = config
        self._python_by_host = python_by_host
        self._exits = SimpleQueue[WorkerExited]()
        self._sessions = ProcessTracker(self._exits.put)
        self._next_start_s_by_host = dict[int, float]()
        self._connected_hosts = set[int]()
        self.error_by_host = dict[int, PacelineError]()  # of the machines whose first agent has not started
        self.finished_host: Member | None = None  # a machine on which the run has finished without this one

    def start_missing_agents(self, table: MemberTable, only: Collection[int] | None = None) -> None:
        while not self._exits.empty():
            exited = self._exits.get()
            self._next_start_s_by_host[exited.rank] = time.monotonic() + RESTART_DELAY_S
            member = table[exited.rank]
            if member.machine is not None and exited.exit_code == RUN_FINISHED_EXIT_CODE:
                self.finished_host = member
            if member.machine is None and not is_ssh_server_overloaded(exited.exit_code, exited.last_output):
                self.error_by_host[member.id] = never_connected_error("paceline", member.name, exited.last_output)
        connected = {member.id for member in table.members if member.is_connected}
        for host in self._connected_hosts - connected:
            self._sessions.kill(host)  # ssh would notice the loss only after 45 s
            self._next_start_s_by_host[host] = 0.0
        self._connected_hosts = connected
        for member in table.listed_members if table.leader.is_connected else ():
            is_missing = member.id not in (FIRST_HOST, *connected) and member.id in (only or table)
            if is_missing and time.monotonic() >= self._next_start_s_by_host.get(member.id, 0.0):
                self._start(member, table)

    def _start(self, member: Member, table: MemberTable) -> None:
        python = member.machine.python_command if member.machine else self._python_by_host.get(member.id)
        if python:
            self._next_start_s_by_host[member.id] = math.inf  # until this session has ended
            session = start_module_process(
                AGENT_MODULE,
                replace(issue_ticket(self._config, table, member.id), python_command=tuple(python)),
                ssh_prefix=(*SSH_COMMAND, member.name, "exec"),
                python=python,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            self._sessions.add(member.id, 0, session)

    def close(self, timeout_s: float = 0.0) -> None:
        """Waits up to ``timeout_s`` for the agents to exit. Then ends ssh; an agent outlives its session."""
        deadline_s = time.monotonic() + timeout_s
        while any(host in self._sessions for host in self._connected_hosts) and time.monotonic() < deadline_s:
            time.sleep(0.05)
        self._sessions.kill()
