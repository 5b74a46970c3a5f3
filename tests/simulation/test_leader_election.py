"""Claims about which machine coordinates, in simulated schedules. Each mutant breaks one rule, and must be found."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from types import ModuleType

import pytest

from paceline.protocol.hosts import leader_election
from paceline.protocol.hosts.leader_election import (
    HOST_TIMEOUT_TICKS,
    LEADERLESS_TICKS,
    UNRESPONSIVE_TIMEOUT_TICKS,
    LeaderElection,
)
from tests.simulation.machines import CALM_TICKS, Machines, random_schedule

Kind = type[LeaderElection]


def at_every_heartbeat(
    kind: Kind, fault: Callable[[Machines], None], min_workers: int | None = 1
) -> Iterator[Machines]:
    """Yields three machines for each beat of two ticks, some time after ``fault`` has happened before that beat."""
    for beat in range(1, 13):
        world = Machines(3, beat, kind, min_workers)
        world.run(15)

        def once(world: Machines = world, due: int = world.beats + beat) -> None:
            if world.beats == due:
                fault(world)

        world.fault = once
        world.run(2 * HOST_TIMEOUT_TICKS)
        yield world


def standby_takes_over_from_lost_leader(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.lose(0)):
        assert (world.leaders, world.takeovers, world.agents[1].member_hosts) == ([1], 1, [1, 2])
        world.lose(1)
        world.run(2 * HOST_TIMEOUT_TICKS)
        assert world.leaders == [2]


def started_machines(kind: Kind) -> Iterator[Machines]:
    """Yields three machines whose beats arrive at once, for several orders of their ticks."""
    for seed in range(6):
        world = Machines(3, seed, kind)
        world.delays = range(1)
        world.run(15)
        yield world


def unresponsive_host_is_lost_before_heartbeat_timeout(kind: Kind) -> None:
    for lost, leader, members in ((0, 1, [1, 2]), (2, 0, [0, 1])):
        for world in started_machines(kind):
            world.lose(lost)
            world.run(UNRESPONSIVE_TIMEOUT_TICKS - 1)
            assert (world.takeovers, world.agents[1].member_hosts) == (0, [0, 1, 2])
            assert world.agents[1].awaited_ticks_by_host[lost] >= UNRESPONSIVE_TIMEOUT_TICKS - 1
            world.run(3)
            assert (world.leaders, world.agents[leader].member_hosts) == ([leader], members)
            assert lost not in world.agents[1].awaited_ticks_by_host


def leaving_host_is_lost_at_once(kind: Kind) -> None:
    for lost, leader in ((0, 1), (2, 0)):
        for world in started_machines(kind):
            world.shut_down(lost)
            world.deliver()
            world.deliver()  # the answers, within the same tick
            assert world.leaders == [leader]
            assert lost not in world.agents[leader].member_hosts


def busy_host_is_lost_only_after_heartbeat_timeout(kind: Kind) -> None:
    for world in started_machines(kind):
        world.busy_until[0] = world.now + CALM_TICKS
        world.run(HOST_TIMEOUT_TICKS - 2)
        assert (world.takeovers, world.agents[1].member_hosts) == (0, [0, 1, 2])
        world.run(4)
        assert world.takeovers == 1
        world.settle()


def short_outages_of_busy_host_do_not_add_up(kind: Kind) -> None:
    for world in started_machines(kind):
        world.busy_until[0] = world.now + CALM_TICKS
        for _ in range(2):
            world.cut(0)
            world.run(UNRESPONSIVE_TIMEOUT_TICKS - 1)
            world.cuts.clear()
            world.run(1)
        assert world.takeovers == 0


def single_cut_link_keeps_coordinator(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.cut(0, 1)):
        assert (world.leaders, world.takeovers, world.memberships[0].table.standby) == ([0], 0, 2)
        world.lose(0)
        world.run(2 * HOST_TIMEOUT_TICKS)
        assert (world.leaders, world.takeovers) == ([2], 1)  # it has the newer copy


def only_latest_copy_is_resumed(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.cut(0, 1)):
        world.lose(0)  # so 1 never hears that it has been replaced
        world.agents[1].checkpoint_samples = world.agents[2].checkpoint_samples + 1
        world.run(2 * HOST_TIMEOUT_TICKS)
        assert (world.leaders, world.takeovers) == ([1], 1)


def replaced_standby_does_not_take_over(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.cut(1)):
        world.cuts = {frozenset((1, 2))}
        world.run(HOST_TIMEOUT_TICKS)
        assert (world.leaders, world.memberships[0].table.standby) == ([0], 2)
        world.lose(0)
        world.run(2 * HOST_TIMEOUT_TICKS)
        assert world.leaders == [2]


def copy_counts_again_once_new_standby_is_lost(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.cut(0, 1)):
        world.cuts.clear()
        world.run(HOST_TIMEOUT_TICKS)
        world.lose(2)
        world.run(HOST_TIMEOUT_TICKS)
        world.lose(0)
        world.run(2 * HOST_TIMEOUT_TICKS)
        assert world.leaders == [1]


def standby_wins_over_former_standby_with_equal_copy(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.cut(0, 1)):
        world.lose(0)
        world.agents[1].standby = 2  # it has heard of its successor, but not of that machine's copy
        world.agents[1].checkpoint_samples = world.agents[2].checkpoint_samples
        world.run(2 * HOST_TIMEOUT_TICKS)
        assert (world.leaders, world.takeovers) == ([2], 1)


def partition_with_more_samples_wins(kind: Kind) -> None:
    for machine, winner in ((0, 1), (1, 0)):
        for world in at_every_heartbeat(kind, lambda world, machine=machine: world.cut(machine)):  # type: ignore[misc]
            assert world.leaders == [0, 1]
            world.run(CALM_TICKS)
            world.settle()
            assert (world.leaders, world.takeovers) == ([winner], 1)


def one_of_two_equal_partitions_wins(kind: Kind) -> None:
    for ahead in range(-1, 2):
        world = Machines(2, ahead, kind)
        world.delays = range(3, 4)
        world.run(10)
        world.cut(0)
        world.run(2 * HOST_TIMEOUT_TICKS)
        world.trained = {0: 1000, 1: 1000 + ahead}
        world.run(2 * HOST_TIMEOUT_TICKS)
        world.settle()
        assert world.takeovers == 1


def rebooted_host_rejoins(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.lose(0)):
        world.boot(0)
        world.settle()
        assert (world.leaders, world.takeovers) == ([1], 1)


def killed_coordinator_ends_all_agents(kind: Kind) -> None:
    def kill(world: Machines) -> None:
        world.cut(0, 1)  # the standby learns it from the third machine
        world.agents[0].end_run_if_leader()

    for world in at_every_heartbeat(kind, kill):
        assert (world.agents, world.takeovers) == ({}, 0)


def user_stop_prevents_failover(kind: Kind) -> None:
    def stop(world: Machines) -> None:
        world.lose(0)
        world.agents[2].stop_requested = True

    for world in at_every_heartbeat(kind, stop):
        assert (world.agents, world.takeovers) == ({}, 0)


def partition_below_min_workers_waits(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.cut(1), min_workers=2):
        assert world.takeovers == 0
        world.settle()


def agents_exit_without_standby(kind: Kind) -> None:
    for world in at_every_heartbeat(kind, lambda world: world.lose(0), min_workers=None):
        world.run(HOST_TIMEOUT_TICKS)
        assert (world.agents, world.takeovers) == ({}, 0)


def agent_without_copy_eventually_exits(kind: Kind) -> None:
    world = Machines(3, 0, kind)
    world.run(15)
    world.cut(2)
    world.run(LEADERLESS_TICKS)
    assert 2 in world.agents
    world.run(2 * HOST_TIMEOUT_TICKS)
    assert (list(world.agents), world.takeovers) == ([0, 1], 0)


def random_faults_keep_invariants(kind: Kind) -> None:
    for seed in range(20):
        random_schedule(seed, kind)


CLAIMS = [
    one_of_two_equal_partitions_wins,
    killed_coordinator_ends_all_agents,
    user_stop_prevents_failover,
    agent_without_copy_eventually_exits,
    agents_exit_without_standby,
    standby_takes_over_from_lost_leader,
    unresponsive_host_is_lost_before_heartbeat_timeout,
    leaving_host_is_lost_at_once,
    busy_host_is_lost_only_after_heartbeat_timeout,
    short_outages_of_busy_host_do_not_add_up,
    single_cut_link_keeps_coordinator,
    only_latest_copy_is_resumed,
    replaced_standby_does_not_take_over,
    copy_counts_again_once_new_standby_is_lost,
    standby_wins_over_former_standby_with_equal_copy,
    rebooted_host_rejoins,
    partition_below_min_workers_waits,
    partition_with_more_samples_wins,
    random_faults_keep_invariants,
]
# What is wrong -> text of leader_election.py, its replacement, and the claim that fails.
MUTANTS = {
    "follows a lower term": ("and heartbeat.term >= self.term", "", partition_with_more_samples_wins),
    "obeys any coordinator": ("term.coordinator_id == self.term.coordinator_id and ", "", rebooted_host_rejoins),
    "leaves a leader that it hears": (
        "not self.has_leader and heartbeat.trained_samples",
        "heartbeat.trained_samples",
        random_faults_keep_invariants,
    ),
    "asks nobody": ("if heartbeat.has_leader and (", "if False and (", single_cut_link_keeps_coordinator),
    "ignores newer copies": (
        "not heartbeat.has_leader and _takeover",
        "False and _takeover",
        only_latest_copy_is_resumed,
    ),
    "ignores the standby": (
        "heartbeat.is_standby, -host",
        "False, -host",
        standby_wins_over_former_standby_with_equal_copy,
    ),
    "keeps a replaced copy": (" or is_replaced:", ":", replaced_standby_does_not_take_over),
    "needs no copy": ("local_samples != NO_CHECKPOINT and ", "", agent_without_copy_eventually_exits),
    "the newer term wins": ("return heartbeat.trained_samples, -", "return 0, ", partition_with_more_samples_wins),
    "the winner keeps its term": (
        "elif not heartbeat.has_leader and",
        "elif False and",
        partition_with_more_samples_wins,
    ),
    "compares moving numbers": (
        "and not any(heartbeat.is_leader",
        "and not any(False",
        one_of_two_equal_partitions_wins,
    ),
    "continues a killed run": (
        "|= self._has_same_coordinator(heartbeat) or may_change",
        "|= 0",
        killed_coordinator_ends_all_agents,
    ),
    "keeps a stop to itself": ("self.stop_requested |= heartbeat.stop_requested", "pass", user_stop_prevents_failover),
    "ignores the kernel": (
        "if peer in unresponsive_hosts",
        "if False",
        unresponsive_host_is_lost_before_heartbeat_timeout,
    ),
    "takes busy for lost": ("if peer in unresponsive_hosts", "if True", busy_host_is_lost_only_after_heartbeat_timeout),
    "adds up outages": (
        "unresponsive_hosts else 0",
        "unresponsive_hosts else self._unresponsive_ticks_by_host[peer]",
        short_outages_of_busy_host_do_not_add_up,
    ),
    "leaves without a word": ("if heartbeat.is_leaving:", "if False:", leaving_host_is_lost_at_once),
    "takes over only at a tick": ("if was_known:", "if False:", leaving_host_is_lost_at_once),
    "waits for ever": (" or self._leaderless_ticks > wait_ticks", "", agents_exit_without_standby),
}


@pytest.mark.slow
@pytest.mark.parametrize("claim", CLAIMS)
def test_election_invariant_holds(claim: Callable[[Kind], None]) -> None:
    claim(LeaderElection)


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_election_mutant_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    right, wrong, claim = MUTANTS[name]
    source = inspect.getsource(leader_election)
    assert source.count(right) == 1
    module = ModuleType("mutant")
    monkeypatch.setitem(sys.modules, "mutant", module)
    exec(source.replace(right, wrong), vars(module))
    module.ElectionHeartbeat = leader_election.ElectionHeartbeat  # type: ignore[attr-defined]
    with pytest.raises(AssertionError):
        claim(module.LeaderElection)
