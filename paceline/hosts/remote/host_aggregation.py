"""Averages a remote worker's gradients with those of other workers, before the coordinator gets them.

The workers of a host may share one copy of the parameters. The average of their gradients is in the same memory. With
several hosts, the first worker of each host may average one shard of the gradients for all hosts.
"""

from __future__ import annotations

import logging
import math
from typing import Any

from paceline.config import Job
from paceline.core.exchange.replica import PrivateGradient
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.errors import HostError
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.gradient_buckets import joined
from paceline.hosts.allreduce.host_average import HostAverage
from paceline.hosts.allreduce.mirror import AVERAGES, Broken, HostMirror, Mirror, Undecided, arithmetic
from paceline.hosts.allreduce.peers import NOT_ONE, Peers
from paceline.hosts.allreduce.placement import Placement
from paceline.hosts.allreduce.reducers import Reducers, is_for_all
from paceline.hosts.allreduce.send_buffer import SendBuffer
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.codecs import codec_registry
from paceline.hosts.links.worker_link import ProxyChannel
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.network.link import LinkEnded
from paceline.protocol.hosts import mirror_messages
from paceline.protocol.hosts.rpc_methods import Calls
from paceline.protocol.sync_steps import NEVER
from paceline.system.map_via_proc import borrow, can_borrow

_HEAR_S = 45.0
YES, NO = "yes", "no"

logger = logging.getLogger(__name__)


class RemoteHost:
    """Connects worker ``rank`` to the all-reduce within its host and between hosts. A worker that leaves the all-reduce
    sends its own gradients to the coordinator."""

    def __init__(self, rank: int, around: Topology, line: ProxyChannel, proxy: Calls) -> None:
        self._rank, self._around, self._line, self._link, self._proxy = rank, around, line, line.link, proxy
        self._peers: Peers | None = None  # links to workers on other hosts; None if this worker has no such links
        self._hosts = {lead: around.members(lead) for lead in around.leads}
        self._members = around.members(rank) if around.hosts else []  # the ranks of this host's workers, lowest first
        self._has_joined = False  # True once this worker has tried to join the all-reduce between hosts
        self._is_in_server_group = False  # True if this worker's gradients are averaged between hosts
        self._averaging: list[RemoteOptimizer] = []  # optimizers whose gradients may be averaged before sending
        # indices of optimizers for which this worker failed to repeat the coordinator's step
        self._behind: set[int] = set()
        self._told_bytes = 0  # number of bytes sent to other hosts before the last ``count_bytes()``

    def choose_averaging(self, job: Job, told: Any, *, is_joiner: bool) -> None:
        """Decides how this worker's gradients are averaged, and may join the all-reduce between hosts.

        ``told``: the coordinator's description of its host, from the worker's first call.
        """
        self._codec = codec_registry.make(job.codec)
        self._placement = Placement(
            job,
            self._around,
            self._rank,
            told["host"],
            can_borrow=told["try"] is not None and can_borrow(*told["try"]),
            computes_alike=told["arithmetic"] == arithmetic(),
            is_joiner=is_joiner,
        )
        if self._placement.may_reduce and self._placement.shares_dense:
            self._join()

    def _join(self) -> None:
        """Joins the all-reduce between hosts if all workers of this host can. The lowest rank opens the connections."""
        self._has_joined = True
        lead, *others = self._members
        can = self._placement.place(reduces=True) != mirror_messages.OWN
        if self._rank == lead:
            can = can and all(self._hears(f"member/{other}") for other in others)
            self._peers = self._meet() if can else None
            if self._peers is None:
                self._around.tell(f"peer/{self._rank}", NOT_ONE)
                logger.warning("worker %d cannot reach all hosts: gradients go through the coordinator", self._rank)
            self._is_in_server_group = self._peers is not None
            self._around.tell(f"crew/{self._rank}", YES if self._is_in_server_group else NO)
        else:
            self._around.tell(f"member/{self._rank}", YES if can else NO)
            self._is_in_server_group = can and self._hears(f"crew/{lead}")

    def _hears(self, name: str) -> bool:
        try:
            return self._around.ask(name, _HEAR_S) == YES
        except TimeoutError:
            return False

    def _meet(self) -> Peers | None:
        try:
            peers = Peers(self._rank, self._around, self._link)
        except (HostError, LinkEnded):
            return None
        if not peers.await_links():
            peers.close_links()
            return None
        return peers

    def members(self, one: RemoteOptimizer, kind: str) -> tuple[list[int], list[int]]:
        """Returns which workers average this optimizer's gradients: those of this host, and those of all hosts."""
        here = self._members if kind == mirror_messages.HOST or one.is_in_server_group else []
        return here, list(range(len(self._around.hosts))) if one.is_in_server_group else []

    def stop(self) -> None:
        for one in self._averaging:
            one.stop_allreduce()
        if self._peers is not None:
            self._peers.close_links()

    def allocate(self, one: RemoteOptimizer) -> str:
        """Allocates memory for an optimizer's parameters, and chooses an all-reduce for their gradients. Returns where
        the parameters are stored: a constant of ``protocol/hosts/mirror_messages.py``."""
        reduces = self._placement.reduces(one.spec)
        if reduces and not self._has_joined:
            self._join()
        one.is_in_server_group = reduces and self._is_in_server_group
        if one.is_in_server_group:
            one.all_buckets = joined(one.all_buckets, len(self._hosts))
        kind = self._placement.place(one.spec, reduces=one.is_in_server_group)
        memory = None
        if kind == mirror_messages.HOST and self._rank == self._members[0]:
            descriptor, memory = HostMirror.make(one.spec)
            self._around.tell_mirror(self._rank, one.index, descriptor)
        if one.is_in_server_group and self._peers is not None:
            self._reduce(one, kind, self._peers, memory)
        elif memory is not None:
            one.make_allreduce = lambda: self._average_here(one)
            self._attach(one, memory)
        self._averaging.append(one)
        one.allocate(kind)
        return kind

    def _reduce(self, one: RemoteOptimizer, kind: str, peers: Peers, memory: OptimizerMemory | None) -> None:
        """Makes this worker average gradients with other hosts. ``memory``: this host's copy of the parameters."""
        spec, table, members = one.spec, one.spec.table, self._members
        if kind != mirror_messages.COORDINATOR:
            memory = memory or OptimizerMemory.private(spec)
        reducers = Reducers(
            one.index,
            peers,
            table,
            one.all_buckets,
            PrivateGradient.of(table) if memory is None else memory.slots[AVERAGES],
            self._hosts,
            lambda hosts: self._line.is_ending or peers.are_lost(hosts),
            is_for_all=is_for_all(table),
            codec=self._codec,
        )

        def make() -> AllReduce:
            to = one.replica.slot if one.shares_memory else None
            if len(members) == 1:
                reducers.use(one.replica.gradient, one.own_rows, to)
                return reducers
            number = max(one.memory.stepped) + 1
            average = HostAverage(
                one.memory, table, one.all_buckets, members, self._link, number, one.ready, reducers, one.apart
            )
            reducers.use(average.vectors, average.rows, to)
            return average

        one.make_allreduce = make
        if memory is None:
            one.apart = PrivateGradient.of(table)
        elif len(members) == 1:
            one.use_mirror(Mirror(spec, one.index, self._rank, memory, reducers))
        else:
            self._attach(one, memory, reducers)

    def _average_here(self, one: RemoteOptimizer) -> AllReduce:
        """Returns an all-reduce between the workers of this host. The average is then sent to the coordinator."""
        name, number = f"gradient/{one.index}", max(one.memory.stepped) + 1
        table, some = one.spec.table, one.all_buckets
        return SendBuffer(one.memory, table, some, self._members, name, self._link, number, one.ready)

    def _attach(self, one: RemoteOptimizer, memory: OptimizerMemory, reducers: AllReduce | None = None) -> None:
        """Makes this worker use the copy of the parameters that the workers of its host share."""
        members = self._members
        other = next(other for other in range(len(self._around.hosts)) if other not in members)
        host = HostMirror(
            one.spec, one.index, self._rank, memory, members, other, lambda: self._is_whole(one), reducers
        )
        one.use_mirror(host)

    def _is_whole(self, one: RemoteOptimizer) -> bool:
        """Asks the coordinator whether all workers of this host are alive and share one copy of the parameters. Raises
        Undecided if this worker still waits for the answer to an earlier call."""
        if self._line.awaits:
            raise Undecided
        return self._proxy.is_host_healthy(one.index)

    def bring(self, one: RemoteOptimizer, told: mirror_messages.ParametersSent) -> None:
        """Begins the next step with the newest parameters, which the coordinator has sent to this host."""
        is_on = told.comes
        if not one.shares_memory and (one.mirror is None or one.host is not None):
            is_on = True
            try:
                if one.host is None:
                    place = self._around.find_mirror(self._members[0], one.index)
                    if place is None:
                        raise Broken
                    self._attach(one, OptimizerMemory(borrow(*place), one.spec))
                assert one.host is not None
                one.host.fill(told)
            except (Broken, OSError, HostError):
                self.leave(one)
                return
        one.pull()
        one.begin_average(told.number + 1, is_on)

    def follow(self, one: RemoteOptimizer, told: mirror_messages.ApplyStep) -> bool:
        """Applies the coordinator's step to this host's parameters, too. Returns False if that is impossible: then
        this worker leaves the all-reduce. Raises Undecided."""
        try:
            one.follow(told)
        except Broken:
            if not one.is_in_server_group or self._peers is None:
                self.leave(one)
            else:  # ``check`` makes this worker leave the all-reduce between hosts after the step
                self._behind.add(one.index)
            return False
        one.begin_average(told.number + 1, is_on=True)
        return True

    def check(self, one: RemoteOptimizer, *, is_over: bool) -> None:
        """Called after a step. Leaves the all-reduce if it has ended, if a connection to another host is lost, or if
        this worker could not apply the step."""
        if self._peers is None or one.allreduce is None or not one.is_in_server_group:
            return
        is_behind = one.index in self._behind
        if is_behind or one.allreduce.has_ended or (self._peers.has_lost_one and not is_over):
            self.leave(one)

    def leave(self, one: RemoteOptimizer) -> None:
        """Makes this worker send its own gradients to the coordinator from now on, outside any all-reduce."""
        if one.allreduce is not None:
            one.allreduce.finish_average(NEVER, {})
        one.stop_allreduce()
        if not one.shares_memory:
            one.allocate(mirror_messages.OWN)
        self._proxy.leave(one.index)
        if one.is_adopted and not one.shares_memory:
            one.replica.adopt()

    def handle_gradient_request(
        self, asked: mirror_messages.SendAverage | mirror_messages.SendOwn, one: RemoteOptimizer
    ) -> int | None:
        """Sends the coordinator the averaged gradient or this worker's own, as requested.

        Returns the number of bytes sent to other hosts, or None if there is no average.
        """
        if isinstance(asked, mirror_messages.SendOwn):
            one.send_own()
            return None
        workers, weights = () if one.allreduce is None else one.allreduce.workers, asked.weights
        if one.allreduce is None or len(weights) != len(workers) or not 0 < sum(weights) < math.inf:
            raise HostError(f"the coordinator asked for the average of {len(workers)} workers with weights {weights}")
        is_there = one.allreduce.finish_average(asked.number, dict(zip(workers, weights, strict=True)))
        return self.count_bytes() if is_there else None

    def count_bytes(self) -> int:
        if self._peers is None:
            return 0
        told, self._told_bytes = self._told_bytes, self._peers.sent_bytes
        return self._told_bytes - told
