"""Decides which machine coordinates a run of ``--hosts``, while machines are lost, cut off and come back.

Each machine runs an agent process (``starters/ssh/agent.py``), which sends a heartbeat (``ElectionHeartbeat``) to all
other agents once a tick. The *leader* is the agent on the coordinator's machine. A *term* identifies a leader's period
in office. Time is counted in ticks, so a machine that sleeps sees no time pass.

1. An agent's term never decreases. The agent obeys only the coordinator of its term.
2. An agent keeps its leader while the leader's heartbeats arrive. So a returning machine cannot take agents away.
3. An agent takes over only if no agent that it reaches hears the leader, and none has a newer checkpoint.
4. If two leaders reach each other, the one with fewer trained samples steps down. Never both do.
5. If a coordinator ends while its machine runs, the run ends: no agent takes over. A machine that shuts down is lost.

No majority is needed: two machines cannot tell a dead peer from a cut cable, so each network partition keeps training.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from paceline.protocol.messages import Number

LOST_TICKS = 20  # a machine counts as lost after this many heartbeat intervals without a heartbeat
WAIT_TICKS = 600  # a machine's agent process exits after this many heartbeat intervals without a coordinator
# The same limit as WAIT_TICKS, used if no machine may take over as coordinator, or if no coordinator was ever reached.
SHORT_WAIT_TICKS = 20
NO_COPY = -1


class Term(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A term of the leader election: says which machine coordinates the run. ``number`` grows when a machine takes
    over, and when a leader adopts machines whose own leader has stepped down."""

    number: Number = 0
    leader: Number = 0  # index of the machine that runs the coordinator
    since: Number = 0  # the election term in which this coordinator started

    @property
    def coordinator(self) -> tuple[int, int]:
        """Identifies the coordinator's process."""
        return self.leader, self.since


class ElectionHeartbeat(msgspec.Struct, frozen=True, array_like=True):
    """The heartbeat that each machine's agent process sends to all other machines: the sender's state."""

    term: Term
    leads: bool
    hears: bool  # True if the sender is the leader, or receives the leader's heartbeats
    samples: Number  # number of samples that the sender's coordinator has trained on
    # number of trained samples in the checkpoint from which the sender could take over; NO_COPY if it cannot
    offers: Annotated[int, msgspec.Meta(ge=NO_COPY)]
    stops: bool  # True once the user has asked to stop the run
    has_ended: bool  # True once the sender's coordinator has ended the run


class LeaderElection:
    """Leader election, as run by the agent process of machine ``me``. The caller reads ``term``, ``leads`` and
    ``is_over`` after each call.

    ``workers``: the number of workers on each machine. ``fewest``: a network partition needs this many workers to start
    its own coordinator; None: it never does. ``leads``: True on the machine where ``paceline run`` was started.
    """

    def __init__(self, me: int, workers: Sequence[int], fewest: int | None, *, leads: bool = False) -> None:
        self._me, self._workers, self._fewest = me, workers, fewest
        self.term, self.leads = Term(), leads
        self.samples = 0
        self.winner: int | None = None  # the rival leader's machine, if this machine has stepped down as leader
        self.saved = 0 if leads else NO_COPY  # trained samples in this machine's checkpoint; the caller sets it
        self.is_free = True  # False while another coordinator has locked this machine's checkpoint; the caller sets it
        self.stops = self._has_ended = self._gives_up = False
        self._beats: dict[int, ElectionHeartbeat] = {}  # machine -> its last heartbeat; lost machines are removed
        self._silent: dict[int, int] = {}  # machine -> heartbeat intervals since its last heartbeat
        self._waited = 0  # number of heartbeat intervals since a coordinator was last heard of
        self._has_heard = leads

    @property
    def beat(self) -> ElectionHeartbeat:
        return ElectionHeartbeat(
            self.term, self.leads, self.hears, self.samples, self._offers, self.stops, self._has_ended
        )

    @property
    def is_over(self) -> bool:
        """True if this machine's agent process must send a last heartbeat, and exit."""
        return self._has_ended or self._gives_up

    @property
    def hears(self) -> bool:
        """True if this machine is the leader, or receives the leader's heartbeats."""
        beat = self._beats.get(self.term.leader)
        return self.leads or (beat is not None and beat.leads and self._is_ours(beat))

    @property
    def present(self) -> list[int]:
        """The machines that follow the same coordinator as this machine, including this one."""
        return sorted([self._me, *(other for other, beat in self._beats.items() if self._is_ours(beat))])

    @property
    def part(self) -> list[int]:
        """The machines that a new coordinator on this machine could use: this one first, then all reachable ones
        without a leader."""
        return [self._me, *sorted(other for other, beat in self._beats.items() if not beat.hears)]

    @property
    def standby(self) -> int | None:
        """The machine to which the leader copies checkpoints, so that it can take over; None if there is none."""
        return None if self._fewest is None else next((one for one in self.present if one != self._me), None)

    def offer_of(self, machine: int) -> int:
        return self._beats[machine].offers if machine in self._beats else NO_COPY

    def obeys(self, term: Term) -> bool:
        """True if this machine may start workers for the coordinator of ``term``."""
        return term.coordinator == self.term.coordinator and not self.is_over

    # --- events ---

    def hear(self, other: int, beat: ElectionHeartbeat) -> None:
        self._beats[other], self._silent[other] = beat, 0
        self.stops |= beat.stops
        if self.leads:
            self._lead(beat)
        if not self.leads:
            self._follow(beat)

    def tick(self) -> None:
        self._silent = {other: ticks + 1 for other, ticks in self._silent.items() if ticks + 1 < LOST_TICKS}
        self._beats = {other: self._beats[other] for other in self._silent}
        is_led = self.hears or any(beat.hears for beat in self._beats.values())
        self._waited = 0 if is_led else self._waited + 1
        if self.hears or self.is_over:
            return
        wait_ticks = WAIT_TICKS if self._has_heard and self._fewest is not None else SHORT_WAIT_TICKS
        if (self.stops and not is_led) or self._waited > wait_ticks:
            self._gives_up = True
        elif not self.stops and self._is_next():
            number = max(one.term.number for one in (self.beat, *self._beats.values())) + 1
            self.term, self.leads, self.samples = Term(number, self._me, number), True, self.saved

    def trained(self, samples: int) -> None:
        """Records how many samples this machine's coordinator has trained on. Of two rival leaders, the one with fewer
        samples steps down. So the count is frozen while a rival is reachable: otherwise each could stay ahead of the
        other's last reported count."""
        if self.leads and not any(beat.leads for beat in self._beats.values()):
            self.samples = max(self.samples, samples)

    def coordinator_ended(self) -> None:
        self._has_ended |= self.leads

    def shut_down(self) -> None:
        """Ends this machine's agent process, but not the run. The other machines will treat this machine as lost."""
        self._gives_up = True

    # --- the rules ---

    def _lead(self, beat: ElectionHeartbeat) -> None:
        if beat.leads and not beat.has_ended and _strength(beat) > _strength(self.beat):
            self.leads, self.winner = False, beat.term.leader
        elif not beat.hears and beat.term > self.term:
            self.term = Term(beat.term.number + 1, self._me, self.term.since)

    def _follow(self, beat: ElectionHeartbeat) -> None:
        may_change = not self.hears and beat.samples >= self._offers
        if beat.has_ended:
            self._has_ended |= self._is_ours(beat) or may_change
        elif beat.leads and beat.term >= self.term and (self._is_ours(beat) or may_change):
            self.term, self.samples, self._has_heard = beat.term, beat.samples, True

    def _is_next(self) -> bool:
        """True if this machine must take over as coordinator now."""
        own = self._offers
        for other, beat in self._beats.items():
            if beat.hears and (self._is_ours(beat) or beat.samples >= own):
                return False
            if not beat.hears and (beat.offers, -other) > (own, -self._me):
                return False
        return own != NO_COPY and sum(self._workers[one] for one in self.part) >= (self._fewest or 0)

    @property
    def _offers(self) -> int:
        if self._fewest is None or not self.is_free:
            return NO_COPY
        return self.saved if sum(self._workers[one] for one in (self._me, *self._beats)) >= self._fewest else NO_COPY

    def _is_ours(self, beat: ElectionHeartbeat) -> bool:
        return beat.term.coordinator == self.term.coordinator


def _strength(beat: ElectionHeartbeat) -> tuple[int, int, int]:
    """Returns the key by which two leaders are compared: more trained samples win, then the older coordinator."""
    return beat.samples, -beat.term.since, -beat.term.leader
