"""Simulates the agents of a run with the real ``LeaderElection``: beats are delayed, cables cut, and machines busy,
lost or shut down, at any beat. ``python -m tests.simulation.machines N`` tries N random schedules."""

from __future__ import annotations

import random
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import permutations

from paceline.protocol.hosts.leader_election import HOST_TIMEOUT_TICKS, NO_CHECKPOINT, ElectionHeartbeat, LeaderElection

MAX_DELAY_TICKS = 4
CALM_TICKS = 3 * HOST_TIMEOUT_TICKS  # after so long without a fault, a run must have settled
_SAVE_TICKS = 7


class Machines:
    """Machines with one worker each. ``fault`` is called before each beat arrives. Broken laws raise AssertionError."""

    def __init__(
        self, count: int, seed: int = 0, kind: type[LeaderElection] = LeaderElection, min_workers: int | None = 1
    ) -> None:
        self._new: Callable[..., LeaderElection] = lambda me, **more: kind(me, [1] * count, min_workers, **more)
        self.agents = {me: self._new(me, is_leader=me == 0) for me in range(count)}
        self.random, self.now, self.beats, self.takeovers = random.Random(seed), 0, 0, 0
        self.cuts: set[frozenset[int]] = set()
        self.busy_until: dict[int, int] = {}  # by machine: until then its agent does nothing, but its kernel responds
        self.delays = range(MAX_DELAY_TICKS)
        self.trained = {0: 0}  # by machine: the samples of its coordinator
        self.fault: Callable[[], None] = lambda: None
        self._wires = {pair: deque[tuple[int, ElectionHeartbeat]]() for pair in permutations(range(count), 2)}

    @property
    def leaders(self) -> list[int]:
        return [me for me, agent in self.agents.items() if agent.is_leader]

    def lose(self, machine: int) -> None:
        self.agents.pop(machine, None)
        self.trained.pop(machine, None)

    def shut_down(self, machine: int) -> None:
        if machine in self.agents:
            self.agents[machine].shut_down()
            self._broadcast(machine)
            self.lose(machine)

    def boot(self, machine: int) -> None:
        """Starts a new agent, which knows nothing. Its links are new as well."""
        if machine not in self.agents:
            self.agents[machine] = self._new(machine)
            for pair, wire in self._wires.items():
                if machine in pair:
                    wire.clear()

    def cut(self, machine: int, *others: int) -> None:
        """Cuts a machine's cables to ``others``, or all of them."""
        self.cuts |= {frozenset(pair) for pair in self._wires if pair[0] == machine and pair[1] in (others or pair)}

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
        peers = (peer for sender, peer in self._wires if sender == me)
        unresponsive = [peer for peer in peers if peer not in self.agents or frozenset((me, peer)) in self.cuts]
        self._checked(me, partial(agent.tick, unresponsive))
        self._broadcast(me)
        if agent.should_exit:
            self.lose(me)

    def _is_busy(self, machine: int) -> bool:
        return self.now < self.busy_until.get(machine, 0)

    def _broadcast(self, me: int) -> None:
        for (sender, _), wire in self._wires.items():
            if sender == me:
                wire.append((self.now + self.random.choice(self.delays), self.agents[me].outgoing_heartbeat))

    def _train(self, me: int, agent: LeaderElection) -> None:
        self.trained[me] += len(agent.member_hosts)
        agent.record_trained_samples(self.trained[me])
        standby = agent.standby_host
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
        for (sender, me), wire in self._wires.items():
            while wire and wire[0][0] <= self.now:
                if frozenset((sender, me)) in self.cuts or me not in self.agents or self._is_busy(me):
                    while len(wire) > HOST_TIMEOUT_TICKS:  # a link repeats the beats of a short cut
                        wire.popleft()
                    break
                beat = wire.popleft()[1]
                self.beats += 1
                self.fault()
                if me in self.agents and frozenset((sender, me)) not in self.cuts:
                    self._checked(me, self.agents[me].on_heartbeat, sender, beat)

    def _checked(self, me: int, call: Callable[..., None], *arguments: object) -> None:
        agent = self.agents[me]
        term, led, heard = agent.term, agent.is_leader, agent.has_leader
        call(*arguments)
        assert agent.term >= term, "a hand's term has decreased"
        if agent.term.coordinator_id != term.coordinator_id:
            assert not agent.accepts_coordinator(term), "a hand obeys an old coordinator"
            has_left = agent.is_leader and arguments[:1] == (term.leader_host,)  # by the leader's own last beat
            assert led or not heard or not arguments or has_left, "a hand has left a leader that it hears"
        if agent.is_leader and not led:
            assert agent.checkpoint_samples != NO_CHECKPOINT, "a hand has taken over without a copy"
            self.trained[me], self.takeovers = agent.checkpoint_samples, self.takeovers + 1
        if led and not agent.is_leader:
            assert isinstance(rival := arguments[1], ElectionHeartbeat)
            assert rival.trained_samples >= agent.checkpoint_samples, "a leader has yielded to one with fewer samples"
            del self.trained[me]
        if arguments and (agent.term, agent.is_leader, agent.has_leader) != (term, led, heard):
            self._broadcast(me)  # an agent reports these changes without waiting for its tick

    def settle(self) -> None:
        """Mends all cuts. Then one coordinator must have all hands, if any of them has a copy."""
        self.fault = lambda: None
        self.cuts.clear()
        self.busy_until.clear()
        self.run(CALM_TICKS)
        if any(agent.checkpoint_samples != NO_CHECKPOINT for agent in self.agents.values()):
            assert len(self.leaders) == 1, f"the leaders are {self.leaders}"
            assert self.agents[self.leaders[0]].member_hosts == sorted(self.agents), "a hand has not joined"
            takeovers = self.takeovers
            self.run(HOST_TIMEOUT_TICKS + MAX_DELAY_TICKS)
            assert self.takeovers == takeovers, "a takeover without a fault"


def random_schedule(seed: int, kind: type[LeaderElection] = LeaderElection) -> None:
    count = 2 + seed % 4
    world = Machines(count, seed, kind)
    chance = world.random

    def fault() -> None:
        if chance.random() * count**2 < 0.05:
            happen()

    def happen() -> None:
        one, other = chance.sample(range(count), 2)
        match chance.randrange(8):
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
