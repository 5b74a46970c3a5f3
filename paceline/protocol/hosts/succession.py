"""Decides which machine coordinates a run of ``--hosts``, while machines are lost, cut off and come back.

Each machine has a hand (``hosts/starters/hand.py``), and each hand sends a ``Beat`` to all others once a tick. The
*leader* is the hand beside the coordinator. Time is counted in ticks, so a machine that sleeps sees no time pass.

1. A hand's term never decreases. The hand obeys only the coordinator of its term.
2. A hand stays with its leader while it hears the leader. So a machine that comes back cannot draw hands away.
3. A hand takes over only if no hand in its reach hears the leader, and none has a newer copy of the run.
4. Of two leaders that meet, the one with fewer trained samples yields. Never both do.
5. A coordinator that ends on a living machine ends the run: nobody takes over. A machine that shuts down is lost.

There is no majority: two machines cannot tell a dead neighbour from a cut cable, so each part trains on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from paceline.protocol.messages import Number

LOST_TICKS = 20  # a machine that is silent for so long counts as lost
WAIT_TICKS = 600  # a hand ends after so long without a coordinator
SHORT_WAIT_TICKS = 20  # the same if no other coordinator can come, or if the hand has never heard one
NO_COPY = -1


class Term(msgspec.Struct, frozen=True, order=True, array_like=True):
    """``number`` grows with each takeover, and when a leader must outrank the hands of a part that has yielded."""

    number: Number = 0
    leader: Number = 0  # the machine of the coordinator
    since: Number = 0  # the number with which this coordinator began

    @property
    def coordinator(self) -> tuple[int, int]:
        """Identifies the coordinator's process."""
        return self.leader, self.since


class Beat(msgspec.Struct, frozen=True, array_like=True):
    """The state of a hand."""

    term: Term
    leads: bool
    hears: bool  # True if the hand leads, or hears its leader
    samples: Number  # how many its coordinator has trained on
    offers: Annotated[int, msgspec.Meta(ge=NO_COPY)]  # samples in the copy from which the hand could take over
    stops: bool  # True once the user has asked to stop the run
    has_ended: bool  # True once its coordinator has ended the run


class Succession:
    """The decisions of the hand of machine ``me``. The caller reads ``term``, ``leads`` and ``is_over`` after each
    call.

    ``workers``: how many each machine has. ``fewest``: with fewer workers, a part does not take over; None: no part
    does. ``leads``: True for the hand that ``paceline run`` starts beside itself.
    """

    def __init__(self, me: int, workers: Sequence[int], fewest: int | None, *, leads: bool = False) -> None:
        self._me, self._workers, self._fewest = me, workers, fewest
        self.term, self.leads = Term(), leads
        self.samples = 0
        self.winner: int | None = None  # the machine to which this hand has yielded last
        self.saved = 0 if leads else NO_COPY  # samples in this machine's copy of the run; set by the caller
        self.is_free = True  # False while another coordinator has locked this machine's copy; set by the caller
        self.stops = self._has_ended = self._gives_up = False
        self._beats: dict[int, Beat] = {}  # the last of each hand that is not lost
        self._silent: dict[int, int] = {}  # ticks since each of these beats
        self._waited = 0  # ticks without a coordinator
        self._has_heard = leads

    @property
    def beat(self) -> Beat:
        return Beat(self.term, self.leads, self.hears, self.samples, self._offers, self.stops, self._has_ended)

    @property
    def is_over(self) -> bool:
        """True if this hand must send a last beat, and end."""
        return self._has_ended or self._gives_up

    @property
    def hears(self) -> bool:
        """True if this hand leads, or hears its leader."""
        beat = self._beats.get(self.term.leader)
        return self.leads or (beat is not None and beat.leads and self._is_ours(beat))

    @property
    def present(self) -> list[int]:
        """The machines that obey this hand's coordinator, this one included."""
        return sorted([self._me, *(other for other, beat in self._beats.items() if self._is_ours(beat))])

    @property
    def part(self) -> list[int]:
        """The machines with which this hand's next or newest coordinator can begin, this one first."""
        return [self._me, *sorted(other for other, beat in self._beats.items() if not beat.hears)]

    @property
    def standby(self) -> int | None:
        """The machine to which a leader copies checkpoints."""
        return None if self._fewest is None else next((one for one in self.present if one != self._me), None)

    def offer_of(self, machine: int) -> int:
        return self._beats[machine].offers if machine in self._beats else NO_COPY

    def obeys(self, term: Term) -> bool:
        """True if this hand starts workers for the coordinator of ``term``."""
        return term.coordinator == self.term.coordinator and not self.is_over

    # --- what happens ---

    def hear(self, other: int, beat: Beat) -> None:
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
        """Called with the progress of this hand's coordinator. While two leaders compare theirs, it stands still: else
        each might always be ahead of the other's last beat."""
        if self.leads and not any(beat.leads for beat in self._beats.values()):
            self.samples = max(self.samples, samples)

    def coordinator_ended(self) -> None:
        self._has_ended |= self.leads

    def shut_down(self) -> None:
        """Ends this hand, but not the run: the others take its machine for lost."""
        self._gives_up = True

    # --- the rules ---

    def _lead(self, beat: Beat) -> None:
        if beat.leads and not beat.has_ended and _strength(beat) > _strength(self.beat):
            self.leads, self.winner = False, beat.term.leader
        elif not beat.hears and beat.term > self.term:
            self.term = Term(beat.term.number + 1, self._me, self.term.since)

    def _follow(self, beat: Beat) -> None:
        may_change = not self.hears and beat.samples >= self._offers
        if beat.has_ended:
            self._has_ended |= self._is_ours(beat) or may_change
        elif beat.leads and beat.term >= self.term and (self._is_ours(beat) or may_change):
            self.term, self.samples, self._has_heard = beat.term, beat.samples, True

    def _is_next(self) -> bool:
        """True if this hand must take over."""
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

    def _is_ours(self, beat: Beat) -> bool:
        return beat.term.coordinator == self.term.coordinator


def _strength(beat: Beat) -> tuple[int, int, int]:
    """Orders leaders. With equal samples, the older coordinator stays."""
    return beat.samples, -beat.term.since, -beat.term.leader
