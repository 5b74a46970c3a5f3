"""Decides which machine coordinates a run of ``--hosts``, while machines are lost, cut off and come back.

Each machine runs an agent process (``starters/agent/agent.py``), which sends a heartbeat (``ElectionHeartbeat``) to all
other agents once a tick. The *leader* is the agent on the coordinator's machine. A *term* identifies a leader's period
in office. Time is counted in ticks, so a machine that sleeps sees no time pass.

1. An agent's term never decreases. The agent obeys only the coordinator of its term.
2. An agent keeps its leader while the leader's heartbeats arrive. So a former leader that reconnects cannot win the
   agent back.
3. An agent takes over only if no reachable agent still hears from the leader or has a newer checkpoint. Of agents
   with equal checkpoints, the standby takes over.
4. If two leaders reach each other, the one with fewer trained samples steps down. They never both step down.
5. If a coordinator ends while its machine runs, the run ends: no agent takes over. A machine that shuts down is lost.
6. A machine counts as lost at once if its agent announces that it is leaving, after a short timeout if its kernel does
   not respond, and after a long timeout if only its heartbeats are missing, since it may just be busy.
7. An agent gives up its checkpoint while its leader's last heartbeat names another standby that has one. A former
   standby may be unable to reach the new one, so both would take over.

No majority is needed: two machines cannot tell a dead peer from a cut cable, so each network partition keeps training.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated

import msgspec

from paceline.protocol.messages import NonNegativeInt

HOST_TIMEOUT_TICKS = 20  # a machine counts as lost after this many heartbeat intervals without a heartbeat
# Replaces HOST_TIMEOUT_TICKS while the machine's kernel does not respond either. TCP retransmits after 3 s and after
# 6.2 s, so a lower limit would mistake an outage of 4 s for a lost machine.
UNRESPONSIVE_TIMEOUT_TICKS = 7
LEADERLESS_TICKS = 600  # a machine's agent process exits after this many heartbeat intervals without a coordinator
# Replaces LEADERLESS_TICKS if no machine may take over as coordinator, or if no coordinator was ever reached. This
# limit plus UNRESPONSIVE_TIMEOUT_TICKS exceeds the timeout of the workers' links to the coordinator.
SHORT_LEADERLESS_TICKS = 30
NO_CHECKPOINT = -1


class Term(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A term of the leader election: says which machine coordinates the run. ``number`` grows when a machine takes
    over, and when a leader adopts machines whose own leader has stepped down."""

    number: NonNegativeInt = 0
    leader_host: NonNegativeInt = 0  # ID of the machine that runs the coordinator
    coordinator_start_term: NonNegativeInt = 0  # the election term in which this coordinator started

    @property
    def coordinator_id(self) -> tuple[int, int]:
        """Identifies the coordinator's process."""
        return self.leader_host, self.coordinator_start_term


class ElectionHeartbeat(msgspec.Struct, frozen=True, array_like=True):
    """The heartbeat that each machine's agent process sends to all other machines: the sender's state."""

    term: Term
    is_leader: bool
    has_leader: bool  # True if the sender is the leader, or receives the leader's heartbeats
    trained_samples: NonNegativeInt  # number of samples that the sender's coordinator has trained on
    # number of trained samples in the checkpoint from which the sender could take over; NO_CHECKPOINT if it cannot
    checkpoint_samples: Annotated[int, msgspec.Meta(ge=NO_CHECKPOINT)]
    stop_requested: bool  # True once the user has asked to stop the run
    has_ended: bool  # True once the sender's coordinator has ended the run
    is_leaving: bool = False  # True in the last heartbeat of an agent that exits while the run continues
    is_standby: bool = False
    ready_standby: NonNegativeInt | None = None  # the standby, once it has told the sender that it could take over


class LeaderElection:
    """Leader election, as run by the agent process of machine ``local_host``. The caller reads ``term``, ``is_leader``
    and ``should_exit`` after each call.

    ``workers_per_host``: the number of workers on each machine. ``min_workers``: a network partition needs this many
    workers to start its own coordinator; None: it never does. ``is_leader``: True on the machine where ``paceline run``
    was started.
    """

    def __init__(
        self, local_host: int, workers_per_host: Mapping[int, int], min_workers: int | None, *, is_leader: bool = False
    ) -> None:
        self._local_host_index = local_host
        self._workers_per_host = workers_per_host
        self._min_workers = min_workers
        self.term = Term()
        self.is_leader = is_leader
        self.trained_samples = 0
        # After this machine has stepped down as leader: the machine of the leader that it yielded to.
        self.winning_rival_host: int | None = None
        # Trained samples in this machine's checkpoint; the caller sets it.
        self.checkpoint_samples = 0 if is_leader else NO_CHECKPOINT
        # False while another coordinator has locked this machine's checkpoint; the caller sets it.
        self.is_checkpoint_unlocked = True
        self.standby: int | None = None  # the caller sets it
        self._leaders_ready_standby: int | None = None  # as the last heartbeat of this machine's leader has named it
        self.stop_requested = False
        self._has_run_ended = False
        self._has_given_up = False
        # Machine -> its last heartbeat; lost machines are removed.
        self._last_heartbeat_by_host: dict[int, ElectionHeartbeat] = {}
        self._silent_ticks_by_host: dict[int, int] = {}  # machine -> heartbeat intervals since its last heartbeat
        # Machine -> for how many heartbeat intervals in a row its kernel has not responded.
        self._unresponsive_ticks_by_host: dict[int, int] = {}
        self._leaderless_ticks = 0  # heartbeat intervals since this machine last knew of a live coordinator
        self._leader_silent_ticks = 0  # heartbeat intervals since the last heartbeat of this machine's leader
        self.has_seen_leader = is_leader

    @property
    def outgoing_heartbeat(self) -> ElectionHeartbeat:
        return ElectionHeartbeat(
            self.term,
            self.is_leader,
            self.has_leader,
            self.trained_samples,
            self._takeover_checkpoint_samples,
            self.stop_requested,
            self._has_run_ended,
            self._has_given_up and not self._has_run_ended,
            self.standby == self._local_host_index,
            self._ready_standby,
        )

    @property
    def should_exit(self) -> bool:
        """True if this host's agent process must send a last heartbeat, and exit."""
        return self._has_run_ended or self._has_given_up

    @property
    def has_leader(self) -> bool:
        """True if this machine is the leader, or receives the leader's heartbeats."""
        heartbeat = self._last_heartbeat_by_host.get(self.term.leader_host)
        return self.is_leader or (
            heartbeat is not None and heartbeat.is_leader and self._has_same_coordinator(heartbeat)
        )

    @property
    def member_hosts(self) -> list[int]:
        """The machines that follow the same coordinator as this machine, including this one."""
        return sorted(
            [
                self._local_host_index,
                *(
                    peer
                    for peer, heartbeat in self._last_heartbeat_by_host.items()
                    if self._has_same_coordinator(heartbeat)
                ),
            ]
        )

    @property
    def hosts_usable_after_takeover(self) -> list[int]:
        """The machines that a new coordinator on this machine could use: this one first, then all reachable ones
        without a leader."""
        return [
            self._local_host_index,
            *sorted(peer for peer, heartbeat in self._last_heartbeat_by_host.items() if not heartbeat.has_leader),
        ]

    @property
    def silent_ticks_by_host(self) -> dict[int, int]:
        """For each other machine that is not lost, the ticks since its last heartbeat."""
        return dict(self._silent_ticks_by_host)

    @property
    def awaited_ticks_by_host(self) -> dict[int, int]:
        """For each machine on which this machine's training depends, the ticks since its last heartbeat. A lost leader
        is included until a new leader is found."""
        if self.has_leader or not self.has_seen_leader:
            return {host: ticks for host, ticks in self._silent_ticks_by_host.items() if host in self.member_hosts}
        return (
            {}
            if self.term.leader_host == self._local_host_index
            else {self.term.leader_host: self._leader_silent_ticks}
        )

    def host_checkpoint_samples(self, host: int) -> int:
        return (
            self._last_heartbeat_by_host[host].checkpoint_samples
            if host in self._last_heartbeat_by_host
            else NO_CHECKPOINT
        )

    def accepts_coordinator(self, term: Term) -> bool:
        """True if this machine may start workers for the coordinator of ``term``."""
        return term.coordinator_id == self.term.coordinator_id and not self.should_exit

    # --- events ---

    def on_heartbeat(self, peer: int, heartbeat: ElectionHeartbeat) -> None:
        was_known = peer in self._last_heartbeat_by_host
        self._last_heartbeat_by_host[peer] = heartbeat
        self._silent_ticks_by_host[peer] = 0
        self._unresponsive_ticks_by_host[peer] = 0
        self.stop_requested |= heartbeat.stop_requested
        if heartbeat.is_leaving:
            self._forget_host(peer)
        else:
            if self.is_leader:
                self._handle_as_leader(heartbeat)
            if not self.is_leader:
                self._handle_as_follower(heartbeat)
        if peer == self.term.leader_host:
            self._leader_silent_ticks = 0
        # Never take over on a peer's first heartbeat: after a partition heals, the leader's may arrive next.
        if was_known:
            self._take_over_if_due()

    def tick(self, unresponsive_hosts: Collection[int] = ()) -> None:
        """Advances time by one heartbeat interval. ``unresponsive_hosts``: the machines whose kernels have acknowledged
        nothing since the last tick."""
        self._leader_silent_ticks += 1
        for peer in list(self._last_heartbeat_by_host):
            self._silent_ticks_by_host[peer] += 1
            self._unresponsive_ticks_by_host[peer] = (
                self._unresponsive_ticks_by_host[peer] + 1 if peer in unresponsive_hosts else 0
            )
            if (
                self._silent_ticks_by_host[peer] >= HOST_TIMEOUT_TICKS
                or self._unresponsive_ticks_by_host[peer] >= UNRESPONSIVE_TIMEOUT_TICKS
            ):
                self._forget_host(peer)
        is_leader_alive = self.has_leader or any(
            heartbeat.has_leader for heartbeat in self._last_heartbeat_by_host.values()
        )
        self._leaderless_ticks = 0 if is_leader_alive else self._leaderless_ticks + 1
        if self.has_leader or self.should_exit:
            return
        wait_ticks = (
            LEADERLESS_TICKS if self.has_seen_leader and self._min_workers is not None else SHORT_LEADERLESS_TICKS
        )
        if (self.stop_requested and not is_leader_alive) or self._leaderless_ticks > wait_ticks:
            self._has_given_up = True
        self._take_over_if_due()

    def record_trained_samples(self, samples: int) -> None:
        """Records how many samples this machine's coordinator has trained on. Of two rival leaders, the one with fewer
        samples steps down. So the count is frozen while a rival is reachable: otherwise each leader could always be
        ahead of the other's last reported count, and neither would step down."""
        if self.is_leader and not any(heartbeat.is_leader for heartbeat in self._last_heartbeat_by_host.values()):
            self.trained_samples = max(self.trained_samples, samples)

    def end_run_if_leader(self) -> None:
        self._has_run_ended |= self.is_leader

    def resign(self, *, keeps_checkpoint: bool) -> None:
        """Steps down without a rival, since the other machines can no longer connect to this coordinator."""
        self.is_leader = False
        self.checkpoint_samples = self.checkpoint_samples if keeps_checkpoint else NO_CHECKPOINT

    def shut_down(self) -> None:
        """Ends this host's agent process, but not the run. The agent's last heartbeat makes the other agents count this
        host as lost."""
        self._has_given_up = True

    # --- the rules ---

    def _forget_host(self, host: int) -> None:
        del self._last_heartbeat_by_host[host], self._silent_ticks_by_host[host], self._unresponsive_ticks_by_host[host]

    def _take_over_if_due(self) -> None:
        if self.has_leader or self.should_exit or self.stop_requested or not self._should_take_over():
            return
        heartbeats = (self.outgoing_heartbeat, *self._last_heartbeat_by_host.values())
        number = max(heartbeat.term.number for heartbeat in heartbeats) + 1
        self.term = Term(number, self._local_host_index, number)
        self.is_leader = True
        self.trained_samples = self.checkpoint_samples

    def _handle_as_leader(self, heartbeat: ElectionHeartbeat) -> None:
        if (
            heartbeat.is_leader
            and not heartbeat.has_ended
            and _leader_priority(heartbeat) > _leader_priority(self.outgoing_heartbeat)
        ):
            self.is_leader = False
            self.winning_rival_host = heartbeat.term.leader_host
        elif not heartbeat.has_leader and heartbeat.term > self.term:
            self.term = Term(heartbeat.term.number + 1, self._local_host_index, self.term.coordinator_start_term)

    def _handle_as_follower(self, heartbeat: ElectionHeartbeat) -> None:
        may_change = not self.has_leader and heartbeat.trained_samples >= self._takeover_checkpoint_samples
        if heartbeat.has_ended:
            self._has_run_ended |= self._has_same_coordinator(heartbeat) or may_change
        elif (
            heartbeat.is_leader
            and heartbeat.term >= self.term
            and (self._has_same_coordinator(heartbeat) or may_change)
        ):
            self.term = heartbeat.term
            self.trained_samples = heartbeat.trained_samples
            self.has_seen_leader = True
            self._leaders_ready_standby = heartbeat.ready_standby

    def _should_take_over(self) -> bool:
        local_samples = self._takeover_checkpoint_samples
        local_priority = _takeover_priority(self._local_host_index, self.outgoing_heartbeat)
        for peer, heartbeat in self._last_heartbeat_by_host.items():
            if heartbeat.has_leader and (
                self._has_same_coordinator(heartbeat) or heartbeat.trained_samples >= local_samples
            ):
                return False
            if not heartbeat.has_leader and _takeover_priority(peer, heartbeat) > local_priority:
                return False
        return local_samples != NO_CHECKPOINT and sum(
            self._workers_per_host.get(host, 0) for host in self.hosts_usable_after_takeover
        ) >= (self._min_workers or 0)

    @property
    def _ready_standby(self) -> int | None:
        heartbeat = None if self.standby is None else self._last_heartbeat_by_host.get(self.standby)
        is_ready = heartbeat is not None and heartbeat.is_standby and heartbeat.checkpoint_samples != NO_CHECKPOINT
        return self.standby if is_ready else None

    @property
    def _takeover_checkpoint_samples(self) -> int:
        is_replaced = self._leaders_ready_standby not in (None, self._local_host_index)
        if self._min_workers is None or not self.is_checkpoint_unlocked or is_replaced:
            return NO_CHECKPOINT
        return (
            self.checkpoint_samples
            if sum(
                self._workers_per_host.get(host, 0) for host in (self._local_host_index, *self._last_heartbeat_by_host)
            )
            >= self._min_workers
            else NO_CHECKPOINT
        )

    def _has_same_coordinator(self, heartbeat: ElectionHeartbeat) -> bool:
        return heartbeat.term.coordinator_id == self.term.coordinator_id


def _takeover_priority(host: int, heartbeat: ElectionHeartbeat) -> tuple[int, bool, int]:
    """Returns the key by which candidates are compared: the newer checkpoint wins, then the standby, then the lower ID.

    A former standby lacks the steps after its checkpoint, and the other machines may be unable to connect to it.
    """
    return heartbeat.checkpoint_samples, heartbeat.is_standby, -host


def _leader_priority(heartbeat: ElectionHeartbeat) -> tuple[int, int, int]:
    """Returns the key by which two leaders are compared: more trained samples win, then the older coordinator."""
    return heartbeat.trained_samples, -heartbeat.term.coordinator_start_term, -heartbeat.term.leader_host
