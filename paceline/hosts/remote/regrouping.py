"""Moves a remote worker into a new all-reduce group at its proxy's request (``protocol/hosts/regrouping_rules.py``)."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.remote.host_aggregation import HostAggregator
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.protocol.hosts import regrouping_rules
from paceline.protocol.hosts.rpc_methods import RpcMethods

_CONNECT_TIMEOUT_S = 10.0  # can be short: all members have just taken a step, so none is still starting up
_AVERAGE_TIMEOUT_S = 600.0  # until the last period's average has reached the member with the slowest link


class AllReduceGroups:
    """Holds the ``HostAggregator`` of each optimizer. All optimizers start with the aggregator ``first``; a group that
    is formed later gets a new aggregator with its own links."""

    def __init__(self, first: HostAggregator, proxy: RpcMethods) -> None:
        self.first = first
        self._proxy = proxy
        self.settings_by_optimizer = dict[int, regrouping_rules.GroupSettings]()  # of its latest group
        self._aggregator_by_optimizer = dict[int, HostAggregator]()
        self._next_attempt_s_by_optimizer = dict[int, float]()
        self._num_failures_by_optimizer = Counter[int]()

    def __getitem__(self, optimizer_index: int) -> HostAggregator:
        return self._aggregator_by_optimizer.get(optimizer_index, self.first)

    def host_key_if_able_to_join(self, dist_optimizer: RemoteOptimizer, *, is_at_end_of_shard: bool = False) -> int:
        if not dist_optimizer.may_join_group:
            return regrouping_rules.CANNOT_JOIN
        if dist_optimizer.sender.is_in_allreduce and (
            is_at_end_of_shard or not dist_optimizer.period.takes_local_steps
        ):
            return self.first.host_key  # only a join or a departure takes up this offer, so no attempt is repeated
        first_attempt_s = self.first.failed_attempt_end_s + regrouping_rules.retry_delay_s(
            self.first.failed_attempt_s, 1
        )
        is_due = time.monotonic() >= self._next_attempt_s_by_optimizer.get(dist_optimizer.index, first_attempt_s)
        return self.first.host_key if is_due else regrouping_rules.CANNOT_JOIN

    def join(self, dist_optimizer: RemoteOptimizer, members: Sequence[int]) -> None:
        """Connects with the other ``members`` of a new group; call this between two steps. If connecting fails, this
        worker keeps sending its gradients to the coordinator."""
        index = dist_optimizer.index
        start_s = time.monotonic()
        takes_local_steps = dist_optimizer.period.takes_local_steps
        topology = self._exchange_hosts(index, members, _AVERAGE_TIMEOUT_S if takes_local_steps else _CONNECT_TIMEOUT_S)
        self[index].release(dist_optimizer)  # only now do all members have the last average
        if takes_local_steps and topology.is_multi_host:
            start_s = time.monotonic()  # the wait for the last average is no cost of this attempt
        aggregator = self.first.for_new_group(topology, self.settings_by_optimizer[index])
        self._aggregator_by_optimizer[index] = aggregator
        if not (topology.is_multi_host and aggregator.join_new_group(dist_optimizer)):
            aggregator.leave_allreduce(dist_optimizer)
        failures = self._num_failures_by_optimizer
        failures[index] = 0 if dist_optimizer.sender.is_in_allreduce else failures[index] + 1
        now_s = time.monotonic()
        self._next_attempt_s_by_optimizer[index] = now_s + regrouping_rules.retry_delay_s(
            now_s - start_s, failures[index]
        )

    def _exchange_hosts(self, optimizer_index: int, members: Sequence[int], timeout_s: float) -> Topology:
        """Exchanges host names with the members, and returns their topology, which is empty if a member is lost."""
        store = _StoreInProxy(partial(self._proxy.exchange_group_values, optimizer_index))
        empty = Topology((), store, _CONNECT_TIMEOUT_S)
        empty.publish_to_store(f"host/{self.first.rank}", self.first.host_name)
        try:
            hosts = {rank: empty.wait_for_value(f"host/{rank}", timeout_s) for rank in members}
        except TimeoutError:
            return empty
        return Topology([hosts.get(rank, "") for rank in range(max(members) + 1)], store, _CONNECT_TIMEOUT_S)

    def stop(self) -> None:
        for aggregator in (self.first, *self._aggregator_by_optimizer.values()):
            aggregator.stop()


class _StoreInProxy:
    """A key-value store for the members of one group. ``check`` raises TimeoutError once a member is lost."""

    def __init__(self, exchange: Callable[[dict[str, str]], dict[str, str] | None]) -> None:
        self._exchange = exchange
        self._own_values = dict[str, str]()
        self._values = dict[str, str]()

    def set(self, name: str, value: str) -> None:
        self._own_values[name] = value
        self._values |= self._exchange(self._own_values) or {}

    def check(self, names: Sequence[str]) -> bool:
        if not self._values.keys() >= {*names}:
            if (values := self._exchange(self._own_values)) is None:
                raise TimeoutError("a worker has left the all-reduce")
            self._values |= values
        return self._values.keys() >= {*names}

    def get(self, name: str) -> bytes:
        return self._values[name].encode()
