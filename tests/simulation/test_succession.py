"""Claims about which machine coordinates, in simulated schedules. Each mutant breaks one rule, and must be found."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from types import ModuleType

import pytest

from paceline.protocol.hosts import leader_election
from paceline.protocol.hosts.leader_election import LOST_TICKS, WAIT_TICKS, LeaderElection
from tests.simulation.machines import CALM_TICKS, Machines, random_schedule

Kind = type[LeaderElection]


def at_every_beat(kind: Kind, fault: Callable[[Machines], None], fewest: int | None = 1) -> Iterator[Machines]:
    """Yields three machines for each beat of two ticks, some time after ``fault`` has happened before that beat."""
    for beat in range(1, 13):
        world = Machines(3, beat, kind, fewest)
        world.run(15)

        def once(world: Machines = world, due: int = world.beats + beat) -> None:
            if world.beats == due:
                fault(world)

        world.fault = once
        world.run(2 * LOST_TICKS)
        yield world


def the_standby_continues_without_the_first(kind: Kind) -> None:
    for world in at_every_beat(kind, lambda world: world.lose(0)):
        assert (world.leaders, world.takeovers, world.agents[1].present) == ([1], 1, [1, 2])
        world.lose(1)
        world.run(2 * LOST_TICKS)
        assert world.leaders == [2]


def one_cut_cable_changes_no_coordinator(kind: Kind) -> None:
    for world in at_every_beat(kind, lambda world: world.cut(0, 1)):
        assert (world.leaders, world.takeovers, world.agents[0].standby) == ([0], 0, 2)
        world.lose(0)
        world.run(2 * LOST_TICKS)
        assert (world.leaders, world.takeovers) == ([2], 1)  # it has the newer copy


def only_the_newest_copy_is_continued(kind: Kind) -> None:
    for world in at_every_beat(kind, lambda world: world.cut(0, 1)):
        world.cuts.clear()
        world.run(LOST_TICKS)
        world.lose(0)
        world.run(2 * LOST_TICKS)
        assert (world.leaders, world.takeovers) == ([1], 1)


def the_part_with_more_samples_continues(kind: Kind) -> None:
    for machine, winner in ((0, 1), (1, 0)):
        for world in at_every_beat(kind, lambda world, machine=machine: world.cut(machine)):  # type: ignore[misc]
            assert world.leaders == [0, 1]
            world.run(CALM_TICKS)
            world.settle()
            assert (world.leaders, world.takeovers) == ([winner], 1)


def one_of_two_equal_parts_continues(kind: Kind) -> None:
    for ahead in range(-1, 2):
        world = Machines(2, ahead, kind)
        world.delays = range(3, 4)
        world.run(10)
        world.cut(0)
        world.run(2 * LOST_TICKS)
        world.trained = {0: 1000, 1: 1000 + ahead}
        world.run(2 * LOST_TICKS)
        world.settle()
        assert world.takeovers == 1


def a_machine_that_comes_back_joins(kind: Kind) -> None:
    for world in at_every_beat(kind, lambda world: world.lose(0)):
        world.boot(0)
        world.settle()
        assert (world.leaders, world.takeovers) == ([1], 1)


def a_killed_coordinator_ends_all_agents(kind: Kind) -> None:
    def kill(world: Machines) -> None:
        world.cut(0, 1)  # the standby learns it from the third machine
        world.agents[0].coordinator_ended()

    for world in at_every_beat(kind, kill):
        assert (world.agents, world.takeovers) == ({}, 0)


def nobody_continues_a_run_that_the_user_stops(kind: Kind) -> None:
    def stop(world: Machines) -> None:
        world.lose(0)
        world.agents[2].stops = True

    for world in at_every_beat(kind, stop):
        assert (world.agents, world.takeovers) == ({}, 0)


def a_part_with_too_few_workers_waits(kind: Kind) -> None:
    for world in at_every_beat(kind, lambda world: world.cut(1), fewest=2):
        assert world.takeovers == 0
        world.settle()


def without_a_standby_agents_end(kind: Kind) -> None:
    for world in at_every_beat(kind, lambda world: world.lose(0), fewest=None):
        world.run(LOST_TICKS)
        assert (world.agents, world.takeovers) == ({}, 0)


def a_agent_without_a_copy_ends_at_last(kind: Kind) -> None:
    world = Machines(3, 0, kind)
    world.run(15)
    world.cut(2)
    world.run(WAIT_TICKS)
    assert 2 in world.agents
    world.run(2 * LOST_TICKS)
    assert (list(world.agents), world.takeovers) == ([0, 1], 0)


def random_faults_keep_the_laws(kind: Kind) -> None:
    for seed in range(20):
        random_schedule(seed, kind)


CLAIMS = [
    one_of_two_equal_parts_continues,
    a_killed_coordinator_ends_all_agents,
    nobody_continues_a_run_that_the_user_stops,
    a_agent_without_a_copy_ends_at_last,
    without_a_standby_agents_end,
    the_standby_continues_without_the_first,
    one_cut_cable_changes_no_coordinator,
    only_the_newest_copy_is_continued,
    a_machine_that_comes_back_joins,
    a_part_with_too_few_workers_waits,
    the_part_with_more_samples_continues,
    random_faults_keep_the_laws,
]
# What is wrong -> text of leader_election.py, its replacement, and the claim that fails.
MUTANTS = {
    "follows a lower term": ("beat.term >= self.term and ", "", the_part_with_more_samples_continues),
    "obeys any coordinator": ("term.coordinator == self.term.coordinator and ", "", a_machine_that_comes_back_joins),
    "leaves a leader that it hears": ("not self.hears and beat.samples", "beat.samples", random_faults_keep_the_laws),
    "asks nobody": ("if beat.hears and (", "if False and (", one_cut_cable_changes_no_coordinator),
    "ignores newer copies": ("not beat.hears and (", "False and (", only_the_newest_copy_is_continued),
    "needs no copy": ("own != NO_COPY and ", "", a_agent_without_a_copy_ends_at_last),
    "the newer term wins": ("return beat.samples, -", "return 0, ", the_part_with_more_samples_continues),
    "the winner keeps its term": ("elif not beat.hears and", "elif False and", the_part_with_more_samples_continues),
    "compares moving numbers": ("and not any(beat.leads", "and not any(False", one_of_two_equal_parts_continues),
    "continues a killed run": ("|= self._is_ours(beat) or may_change", "|= 0", a_killed_coordinator_ends_all_agents),
    "keeps a stop to itself": ("self.stops |= beat.stops", "pass", nobody_continues_a_run_that_the_user_stops),
    "waits for ever": (" or self._waited > wait_ticks", "", without_a_standby_agents_end),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("claim", CLAIMS)
def test_claim(claim: Callable[[Kind], None]) -> None:
    claim(LeaderElection)


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    right, wrong, claim = MUTANTS[name]
    source = inspect.getsource(leader_election)
    assert source.count(right) == 1
    module = ModuleType("mutant")
    monkeypatch.setitem(sys.modules, "mutant", module)
    exec(source.replace(right, wrong), vars(module))
    module.Beat = leader_election.ElectionHeartbeat  # type: ignore[attr-defined]
    with pytest.raises(AssertionError):
        claim(module.Succession)
