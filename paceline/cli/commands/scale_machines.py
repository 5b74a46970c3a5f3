"""``paceline scale --hosts`` for a run that keeps training: adds the new machines, and then removes the others."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress

from paceline.errors import HostError, UsageError
from paceline.protocol.hosts.cluster_membership import SetWorkers
from paceline.protocol.hosts.member_table import Member, MemberState, MemberTable
from paceline.run_lock import is_locked
from paceline.starters.agent.agent_config import AgentConfig, load_agent_config
from paceline.starters.agent.agent_requests import request_change
from paceline.starters.ssh.agent_sessions import AgentSessions
from paceline.starters.ssh.remote_hosts import list_run_hosts

_POLL_INTERVAL_S = 0.2
_ANSWER_TIMEOUT_S = 30.0
_JOIN_WAIT_S = 120.0  # how long the command watches a newcomer, if nothing else waits for that


class MachineScaler:
    """Follows the table that this machine's agent saves. ``python_by_name``: how to start Python on new machines."""

    def __init__(self, config: AgentConfig, python_by_name: Mapping[str, Sequence[str]]) -> None:
        self._config = config
        self._python_by_name = python_by_name

    @property
    def _table(self) -> MemberTable:
        return self._config.table

    def scale(self, workers_by_name: dict[str, int]) -> None:
        """Adds machines first, and removes others only if that succeeds. With fixed ranks, does both at once. Raises
        HostError, UsageError."""
        before = self._table.workers_by_name
        growth = {name: max(count, before.get(name, 0)) for name, count in (before | workers_by_name).items()}
        growth = workers_by_name if self._table.has_fixed_ranks else growth
        self._request(growth)
        joining_hosts = [member.id for member in self._table.members if member.state is MemberState.JOINING]
        if joining_hosts := [host for host in joining_hosts if self._table[host].name in self._python_by_name]:
            self._start_agents(joining_hosts, before)
            self._watch_joins(joining_hosts, _JOIN_WAIT_S if growth == workers_by_name else math.inf)
        self._request(workers_by_name)

    def _request(self, workers_by_name: dict[str, int]) -> None:
        request_change(self._config, SetWorkers(workers_by_name))
        if not self._wait(lambda: self._table.workers_by_name == workers_by_name, _ANSWER_TIMEOUT_S):
            raise HostError("the run has not changed its machines", why="it is failing over", fix="try again")

    def _start_agents(self, joining_hosts: Sequence[int], before: dict[str, int]) -> None:
        python_by_host = {member.id: self._python_by_name[member.name] for member in self._members(joining_hosts)}
        with closing(AgentSessions(self._config, python_by_host)) as sessions:

            def have_connected() -> bool:
                sessions.start_missing_agents(self._table, joining_hosts)
                return bool(sessions.error_by_host) or all(member.machine for member in self._members(joining_hosts))

            try:
                self._wait(have_connected)
            finally:
                if not all(member.machine for member in self._members(joining_hosts)):
                    request_change(self._config, SetWorkers(before))
        for error in sessions.error_by_host.values():
            raise error
        with suppress(OSError):
            list_run_hosts(self._config.session_id, self._table).save(self._config.run_directory)

    def _watch_joins(self, joining_hosts: Sequence[int], timeout_s: float) -> None:
        names = ", ".join(member.name for member in self._members(joining_hosts))
        print(f"waiting for the script to start on {names}; the others keep training", flush=True)
        self._wait(lambda: not any(map(_is_starting, self._members(joining_hosts))), timeout_s)
        for member in self._members(joining_hosts):
            if member.wait_reason:
                print(f"{member.name} is paused: {member.wait_reason}")
        if failed := [
            member.name for member in self._members(joining_hosts) if member.is_lost or not member.is_staying
        ]:
            why = "the script has failed there, or the machine is lost; the others keep training"
            raise HostError(f"{', '.join(failed)} has not joined the run", why=why, fix="read why: paceline runs show")

    def _members(self, hosts: Sequence[int]) -> list[Member]:
        return [self._table[host] for host in hosts if host in self._table]

    def _wait(self, condition: Callable[[], bool], timeout_s: float = math.inf) -> bool:
        deadline_s = time.monotonic() + timeout_s
        while not (is_true := condition()) and time.monotonic() < deadline_s:
            time.sleep(_POLL_INTERVAL_S)
            config = load_agent_config(self._config.agent_directory)
            if config is None or config.session_id != self._config.session_id or not is_locked(config.agent_directory):
                raise UsageError(f"run {self._config.run_directory.name!r} has ended meanwhile")
            self._config = config
        return is_true


def _is_starting(member: Member) -> bool:
    return member.state is MemberState.JOINING and not (member.is_lost or member.wait_reason)
