"""Simulates the agents of a run with the real ``ClusterMembership``: beats are delayed, cables cut, and machines busy,
lost, shut down, added or removed, at any beat. ``python -m tests.simulation.machines N`` tries N random schedules."""

from __future__ import annotations

import random
import sys
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import combinations

from msgspec.structs import replace

from paceline.protocol.hosts.cluster_membership import (
    ActivateMember,
    AgentHeartbeat,
    ClusterMembership,
    FreeRank,
    RemoveMember,
    SetWorkers,
)
from paceline.protocol.hosts.leader_election import HOST_TIMEOUT_TICKS, NO_CHECKPOINT, LeaderElection
from paceline.protocol.hosts.member_table import MachineReport, MemberState, MemberTable, list_initial_members

MAX_DELAY_TICKS = 4
CALM_TICKS = 3 * HOST_TIMEOUT_TICKS  # after so long without a fault, a run must have settled
_SAVE_TICKS = 7
_RANK_LIMIT = 8
_MACHINE = MachineReport("", 1, "train.py", (), "runs")


class Machines:
    """Machines with one worker each. ``fault`` is called before each beat arrives. Broken laws raise AssertionError."""

    def __init__(
        self,
        count: int,
        seed: int = 0,
        kind: type[LeaderElection] = LeaderElection,
        min_workers: int | None = 1,
        *,
        has_fixed_ranks: bool = False,
        has_random_standby: bool = False,
    ) -> None:
        self._kind = kind
        self.names = {me: f"host{me}" for me in range(count)}  # of all machines that a table has ever had
        members = list_initial_members([*self.names.values()], range(count))
        members = tuple(replace(each, machine=_MACHINE, address=(each.name, 1)) for each in members)
        limit = count if has_fixed_ranks else _RANK_LIMIT
        # The leader waits for a machine that has not reported yet. Otherwise the first to connect becomes the standby.
        listed = members if has_random_standby else tuple(replace(each, machine=None) for each in members)
        table = MemberTable(listed, tuple(self.names), limit, min_workers or 1, bool(min_workers), has_fixed_ranks)
        self._saved = {each.id: (each, table) for each in members}  # what a new agent begins with
        self.memberships: dict[int, ClusterMembership] = {}
        self.agents: dict[int, LeaderElection] = {}
        self._dialed: dict[int, set[int]] = {}
        self._host_by_worker: dict[tuple[tuple[int, int], int], int] = {}  # by coordinator and rank, while it runs
        self._wires = defaultdict[tuple[int, int], deque[tuple[int, AgentHeartbeat]]](deque)
        for me in range(count):
            self.boot(me, is_leader=me == 0)
        self.random, self.now, self.beats, self.takeovers = random.Random(seed), 0, 0, 0
        self.cuts: set[frozenset[int]] = set()
        self.busy_until: dict[int, int] = {}  # by machine: until then its agent does nothing, but its kernel responds
        self.delays = range(MAX_DELAY_TICKS)
        self.trained = {0: 0}  # by machine: the samples of its coordinator
        self.fault: Callable[[], None] = lambda: None

    @property
    def leaders(self) -> list[int]:
        return [me for me, agent in self.agents.items() if agent.is_leader]

    def lose(self, machine: int) -> None:
        if membership := self.memberships.pop(machine, None):
            self._saved[machine] = membership.report, membership.table
        self.agents.pop(machine, None)
        self.trained.pop(machine, None)

    def shut_down(self, machine: int) -> None:
        if machine in self.agents:
            self.agents[machine].shut_down()
            self._broadcast(machine)
            self.lose(machine)

    def boot(self, machine: int, *, is_leader: bool = False) -> None:
        """Starts a new agent, which knows only the table that the last one has saved. Its links are new as well."""
        if machine not in self.agents:
            membership = ClusterMembership(*self._saved[machine], is_leader=is_leader, kind=self._kind)
            self.memberships[machine], self.agents[machine] = membership, membership.election
            self._dialed[machine] = set(membership.address_by_dialed_host)
            for pair, wire in self._wires.items():
                if machine in pair:
                    wire.clear()

    def cut(self, machine: int, *others: int) -> None:
        """Cuts a machine's cables to ``others``, or all of them."""
        self.cuts |= {frozenset((machine, other)) for other in others or self.names if other != machine}

    def scale(self, leader: int) -> None:
        """Adds, removes or resizes a machine, or replaces one if the ranks are fixed."""
        membership = self.memberships[leader]
        table = membership.table
        wanted = table.workers_by_name
        kept = table.member_by_rank[0].name, table.leader.name
        name = self.random.choice([*wanted])
        if name not in kept and (table.has_fixed_ranks or self.random.random() < 0.4):
            count = wanted.pop(name)
            wanted |= {f"host{len(self.names)}": count} if table.has_fixed_ranks and count else {}
        elif not table.has_fixed_ranks and len(table.member_by_rank) + 2 <= table.rank_limit:
            wanted[self.random.choice((name, f"host{len(self.names)}"))] = self.random.choice((1, 2))
        membership.apply(SetWorkers(wanted))
        for member in membership.table.members:
            if member.id not in table:
                assert member.id not in self.names, "an ID is given twice"
                self.names[member.id] = member.name
                self._saved[member.id] = replace(member, machine=_MACHINE, address=(member.name, 1)), membership.table
                self.boot(member.id)

    def run(self, ticks: int) -> None:
        for _ in range(ticks):
            self.now += 1
            for me in self.random.sample(list(self.agents), len(self.agents)):
                self._tick(me)
                self.deliver()

    def _tick(self, me: int) -> None:
        if (agent := self.agents.get(me)) is None or self._is_busy(me):
            return
        if agent.is_leader:
            self._train(me, agent)
        membership = self.memberships[me]
        unresponsive = [peer for peer in self.names if peer not in self.agents or frozenset((me, peer)) in self.cuts]
        membership.report_connections({peer: peer not in unresponsive for peer in self._dialed[me]})
        self._checked(me, partial(membership.tick, unresponsive))
        self._dialed[me] = set(membership.address_by_dialed_host)
        self._broadcast(me)
        if agent.should_exit:
            self.lose(me)

    def _is_busy(self, machine: int) -> bool:
        return self.now < self.busy_until.get(machine, 0)

    def _broadcast(self, me: int) -> None:
        for peer in self.agents:
            if peer in self._dialed[me] or me in self._dialed[peer]:
                beat = self.memberships[me].heartbeat_for(peer)
                self._wires[me, peer].append((self.now + self.random.choice(self.delays), beat))

    def _coordinate(self, membership: ClusterMembership) -> None:
        """Starts and ends workers as the table says, each after a while."""
        table = membership.table
        ranks = [rank for member in table.members for rank in member.ranks]
        assert len(ranks) == len({*ranks}), "a rank is given twice"
        assert {*ranks} <= {*range(table.rank_limit)}
        assert len(ranks) == table.rank_limit or not table.has_fixed_ranks, "a fixed rank is missing"
        for rank, member in table.member_by_rank.items():
            worker = table.coordinator_id, rank
            if not table.has_fixed_ranks:
                assert self._host_by_worker.setdefault(worker, member.id) == member.id, "a rank is given twice"
                if rank in member.surplus_ranks and self.random.random() < 0.3:
                    del self._host_by_worker[worker]
                    membership.apply(FreeRank(member.id, rank))
            if member.state is MemberState.JOINING and member.is_connected and self.random.random() < 0.3:
                membership.apply((ActivateMember if self.random.random() < 0.8 else RemoveMember)(member.id))

    def _train(self, me: int, agent: LeaderElection) -> None:
        self.trained[me] += len(agent.member_hosts)
        agent.record_trained_samples(self.trained[me])
        self._coordinate(self.memberships[me])
        standby = self.memberships[me].table.standby
        if self.now % _SAVE_TICKS == 0:
            agent.checkpoint_samples = agent.trained_samples
        if standby is not None and frozenset((me, standby)) not in self.cuts and (other := self.agents.get(standby)):
            other.checkpoint_samples = (
                agent.checkpoint_samples
                if other.has_leader and other.accepts_coordinator(agent.term)
                else other.checkpoint_samples
            )

    def deliver(self) -> None:
        """Delivers the beats that are due."""
        for (sender, me), wire in list(self._wires.items()):
            while wire and wire[0][0] <= self.now:
                if frozenset((sender, me)) in self.cuts or me not in self.agents or self._is_busy(me):
                    while len(wire) > HOST_TIMEOUT_TICKS:  # a link repeats the beats of a short cut
                        wire.popleft()
                    break
                beat = wire.popleft()[1]
                self.beats += 1
                self.fault()
                if me in self.agents and frozenset((sender, me)) not in self.cuts:
                    self._checked(me, self.memberships[me].on_heartbeat, sender, beat)

    def _checked(self, me: int, call: Callable[..., None], *arguments: object) -> None:
        agent = self.agents[me]
        term, led, heard = agent.term, agent.is_leader, agent.has_leader
        call(*arguments)
        assert agent.term >= term, "an agent's term has decreased"
        if agent.term.coordinator_id != term.coordinator_id:
            assert not agent.accepts_coordinator(term), "an agent obeys an old coordinator"
            has_left = agent.is_leader and arguments[:1] == (term.leader_host,)  # by the leader's own last beat
            assert led or not heard or not arguments or has_left, "an agent has left a leader that it hears"
        if agent.is_leader and not led:
            assert agent.checkpoint_samples != NO_CHECKPOINT, "an agent has taken over without a checkpoint"
            self.trained[me], self.takeovers = agent.checkpoint_samples, self.takeovers + 1
        if led and not agent.is_leader:
            assert isinstance(rival := arguments[1], AgentHeartbeat)
            assert rival.election.trained_samples >= agent.checkpoint_samples, (
                "a leader has yielded to one with fewer samples"
            )
            del self.trained[me]
        if arguments and (agent.term, agent.is_leader, agent.has_leader) != (term, led, heard):
            self._broadcast(me)  # an agent reports these changes without waiting for its tick

    def settle(self) -> None:
        """Heals all network partitions. Then all agents must follow one leader, provided that an agent has a
        checkpoint, enough workers remain, and no two partitions have removed each other's machines."""
        self.fault = lambda: None
        self.cuts.clear()
        self.busy_until.clear()
        self.run(CALM_TICKS)
        can_meet = all(
            self._lists(one, other) or self._lists(other, one) for one, other in combinations(self.agents, 2)
        )
        if can_meet and (self.leaders or any(map(self._can_take_over, self.agents))):
            assert len(self.leaders) == 1, f"the leaders are {self.leaders}"
            assert self.agents[self.leaders[0]].member_hosts == sorted(self.agents), "an agent has not joined"
            self._check_final_table(self.memberships[self.leaders[0]].table)
            takeovers = self.takeovers
            self.run(HOST_TIMEOUT_TICKS + MAX_DELAY_TICKS)
            assert self.takeovers == takeovers, "a takeover without a fault"

    def _can_take_over(self, me: int) -> bool:
        table = self.memberships[me].table
        num_workers = sum(member.num_workers for member in table.members if member.id in self.agents)
        return (
            self.agents[me].outgoing_heartbeat.checkpoint_samples != NO_CHECKPOINT and num_workers >= table.min_workers
        )

    def _lists(self, me: int, other: int) -> bool:
        member = self.memberships[me].find_member(other)
        return member is not None and member.address is not None and member.state is not MemberState.LEFT

    def _check_final_table(self, table: MemberTable) -> None:
        for me, membership in self.memberships.items():
            assert membership.table == table, "an agent has another table"
            assert table[me].is_connected, "a machine has not joined"
            assert table[me].state is not MemberState.LEFT, "a machine has not left"
        lacking = [me for me in self.agents if len(table[me].ranks) < table[me].num_workers]
        has_surplus = any(member.surplus_ranks for member in table.members if member.num_workers)
        has_spare_rank = has_surplus if table.has_fixed_ranks else len(table.member_by_rank) < table.rank_limit
        assert not (lacking and has_spare_rank), "a machine stays idle"


def random_schedule(seed: int, kind: type[LeaderElection] = LeaderElection) -> None:
    count = 2 + seed % 4
    world = Machines(count, seed, kind, has_fixed_ranks=seed % 5 == 0, has_random_standby=True)
    chance = world.random

    def fault() -> None:
        if chance.random() * len(world.names) ** 2 < 0.05:
            happen()

    def happen() -> None:
        one, other = chance.sample([*world.names], 2)
        match chance.randrange(11):
            case 0:
                world.lose(one)
            case 1:
                world.boot(one)
            case 2:
                world.cut(one)
            case 3:
                world.cut(one, other)
            case 4:
                world.shut_down(one)
            case 5:
                world.busy_until[one] = world.now + chance.randrange(2 * HOST_TIMEOUT_TICKS)
            case 6 | 7 | 8:
                if world.leaders:
                    world.scale(chance.choice(world.leaders))
            case _:
                world.cuts = {cut for cut in world.cuts if one not in cut}

    world.fault = fault
    for _ in range(6):
        world.run(chance.randrange(2 * HOST_TIMEOUT_TICKS))
        happen()
    world.settle()


if __name__ == "__main__":
    for number in range(schedules := int(sys.argv[1])):
        try:
            random_schedule(number)
        except AssertionError as error:
            sys.exit(f"schedule {number}: {error}")
    print(f"{schedules:,} schedules of machines keep the laws")
