"""Keeps one agent's copy of the member table (``member_table.py``) in step with the leader election.

Only the leader changes the table. An agent reports its own machine in its heartbeats, until the leader's table has that
report; the leader sends its table to each agent whose heartbeats name another version. So nothing is lost with a
message, and a new machine joins as a returning one does, also if the leader has never heard of it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from paceline.protocol.hosts.leader_election import ElectionHeartbeat, LeaderElection
from paceline.protocol.hosts.member_table import Address, Member, MemberState, MemberTable, Presence
from paceline.protocol.messages import NonNegativeInt

TableVersion = tuple[tuple[int, int], int]


class AgentHeartbeat(msgspec.Struct, frozen=True, tag=6):
    election: ElectionHeartbeat
    table_version: TableVersion
    report: Member | None = None  # the sender's, if the receiver may lack it
    table: MemberTable | None = None


class SetWorkers(msgspec.Struct, frozen=True, tag=50):
    """Sets the number of workers on each host, as ``paceline scale --hosts`` requests."""

    workers_by_name: dict[str, NonNegativeInt]


class RemoveMember(msgspec.Struct, frozen=True, tag=51):
    host: NonNegativeInt


class ActivateMember(msgspec.Struct, frozen=True, tag=52):
    """A worker of this machine has trained."""

    host: NonNegativeInt


class FreeRank(msgspec.Struct, frozen=True, tag=53):
    """The worker of a surplus rank has gone."""

    host: NonNegativeInt
    rank: NonNegativeInt


class RenumberRanks(msgspec.Struct, frozen=True, tag=54):
    """All workers have ended, and the run restarts from a checkpoint on these machines."""

    available_hosts: tuple[NonNegativeInt, ...]


class SetWaitReason(msgspec.Struct, frozen=True, tag=59):
    """Lets a machine wait, or with an empty reason train again."""

    host: NonNegativeInt
    reason: str


class SetAdmittedHosts(msgspec.Struct, frozen=True, tag=72):
    """Names the invited machines that may have ranks of a script for torchrun."""

    hosts: tuple[NonNegativeInt, ...]


TableChange = SetWorkers | RemoveMember | ActivateMember | FreeRank | RenumberRanks | SetWaitReason | SetAdmittedHosts


class ClusterMembership:
    """The election and the table of the agent on machine ``report.id``. The caller keeps ``report`` current."""

    def __init__(
        self, report: Member, table: MemberTable, *, is_leader: bool, kind: type[LeaderElection] = LeaderElection
    ) -> None:
        self.report = report
        self.table = table
        self._workers_by_host = dict[int, int]()
        min_workers = table.min_workers if table.has_standby else None
        self.election = kind(report.id, self._workers_by_host, min_workers, is_leader=is_leader)
        self._version_by_host = dict[int, TableVersion]()
        self._report_by_host = dict[int, Member]()  # reports that the table does not have yet
        self._last_inputs: object = None
        self._set_table(table)
        self.update()

    @property
    def has_left(self) -> bool:
        return self.report.id in self.table and self.table[self.report.id].state is MemberState.LEFT

    @property
    def _version(self) -> TableVersion:
        return self.table.coordinator_id, self.table.version

    def heartbeat_for(self, host: int) -> AgentHeartbeat:
        listed = self.table.get(self.report.id)
        has_same_table = self._version_by_host.get(host) == self._version
        is_reported = has_same_table and listed is not None and listed.with_report(self.report) == listed
        return AgentHeartbeat(
            self.election.outgoing_heartbeat,
            self._version,
            None if is_reported else (listed or self.report).with_report(self.report),
            self.table if self.election.is_leader and not has_same_table else None,
        )

    def find_member(self, host: int) -> Member | None:
        """Returns the latest that is known of a machine, which may be missing in the table."""
        return self._report_by_host.get(host) or self.table.get(host)

    @property
    def tested_hosts(self) -> set[int]:
        """The machines of which the leader must know whether this one can connect to them: the standby, and its rivals
        once anybody has failed to reach it."""
        table = self.table
        if self.election.is_leader or table.standby is None:
            return set()
        is_disputed = not all(
            each.can_connect_to.get(table.standby, True) for each in table.members if each.is_connected
        )
        rivals = [member.id for member in table.members if is_disputed and member.is_connected]
        failed = [host for host, can_connect in self.report.can_connect_to.items() if not can_connect]
        return {table.standby, *rivals, *failed} - {self.report.id}

    @property
    def address_by_dialed_host(self) -> dict[int, Address]:
        """The machines to which this agent connects. Of two, that is the task of the higher ID, unless the other one
        needs the link: to its leader, to find a leader, or as the leader to find a lost machine."""
        election = self.election
        needed = {election.term.leader_host, *self.tested_hosts}
        members = {member.id: member for member in self.table.members} | self._report_by_host
        return {
            host: member.address
            for host, member in members.items()
            if member.address is not None and member.state is not MemberState.LEFT and host != self.report.id
            if host < self.report.id
            or host in needed
            or (member.is_lost if election.is_leader else not election.has_leader)
        }

    def report_connections(self, can_connect_to: Mapping[int, bool]) -> None:
        """``can_connect_to``: the result of this agent's last attempt to connect to each machine."""
        results = {host: can_connect_to[host] for host in sorted(self.tested_hosts) if host in can_connect_to}
        self.report = replace(self.report, can_connect_to=results)

    def report_imports(self, *, is_importing: bool) -> None:
        self.report = replace(self.report, is_importing=is_importing and self.table.has_fixed_ranks)

    def on_heartbeat(self, host: int, heartbeat: AgentHeartbeat) -> None:
        self._version_by_host[host] = heartbeat.table_version
        if heartbeat.report is not None and heartbeat.report.id == host:
            self._report_by_host[host] = heartbeat.report
        elif heartbeat.table_version == self._version:
            self._report_by_host.pop(host, None)
        self.election.on_heartbeat(host, heartbeat.election)
        table = heartbeat.table
        if table is not None and not self.election.is_leader and self._is_current(table):
            self._set_table(table)
        self.update()

    def _is_current(self, table: MemberTable) -> bool:
        is_newer = table.coordinator_id != self.table.coordinator_id or table.version > self.table.version
        return is_newer and table.coordinator_id == self.election.term.coordinator_id

    def tick(self, unresponsive_hosts: Collection[int] = ()) -> None:
        self.election.tick(unresponsive_hosts)
        self.update()

    def apply(self, change: TableChange) -> None:
        """Does nothing unless this agent is the leader."""
        table = self.table
        match change if self.election.is_leader else None:
            case SetWorkers(workers_by_name):
                self._publish(table.with_workers(workers_by_name))
            case RemoveMember(host) if host in table:
                self._publish(table.without_member(host))
            case ActivateMember(host) if host in table and table[host].state is MemberState.JOINING:
                self._publish(table.with_member(replace(table[host], state=MemberState.ACTIVE)))
            case FreeRank(host, rank) if host in table:
                self._publish(table.without_rank(host, rank))
            case SetWaitReason(host, reason) if host in table:
                self._publish(table.with_member(replace(table[host], wait_reason=reason)))
            case SetAdmittedHosts(hosts):
                self._publish(replace(table, admitted_hosts=hosts))
            case RenumberRanks(available_hosts):
                self._publish(table.renumbered(available_hosts))

    def update(self) -> None:
        """Lets the leader's table follow the election and the reports."""
        election = self.election
        if not election.is_leader:
            if self.has_left:
                election.shut_down()
            return
        followers = election.member_hosts
        reachable = election.hosts_usable_after_takeover
        inputs = election.term, self.report, followers, reachable
        if inputs == self._last_inputs and not self._report_by_host:
            return
        self._last_inputs = inputs
        table = self.table.with_member(self.table.leader.with_report(self.report)) if self._owns_table else self.table
        for host, report in self._report_by_host.items():
            if host in table:
                table = table.with_member(table[host].with_report(report))
            else:
                state = MemberState.JOINING if report.is_staying else MemberState.LEFT
                table = replace(table.with_member(replace(report, ranks=(), state=state)), is_scaled=True)
        self._report_by_host.clear()
        if not self._owns_table:
            table = table.after_takeover(election.term.coordinator_id, self.report, reachable)
        members = (replace(each, presence=_find_presence(each, followers, reachable)) for each in table.members)
        self._publish(replace(table, members=tuple(members)))

    @property
    def _owns_table(self) -> bool:
        return self.table.coordinator_id == self.election.term.coordinator_id

    def _publish(self, table: MemberTable) -> None:
        if (table := table.settled()) != self.table:
            self._set_table(replace(table, version=table.version + 1))

    def _set_table(self, table: MemberTable) -> None:
        self.table = table
        self.election.standby = table.standby
        self._workers_by_host.update({member.id: member.num_workers for member in table.members})


def _find_presence(member: Member, followers: Collection[int], without_leader: Collection[int]) -> Presence:
    if member.id in followers and member.machine is not None:
        return Presence.CONNECTED
    may_connect = member.machine is None or member.id in without_leader
    return Presence.EXPECTED if member.presence is Presence.EXPECTED and may_connect else Presence.LOST
