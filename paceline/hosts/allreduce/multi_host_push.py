"""Finds the gradients of a synchronous step in a run with several hosts. Runs on the coordinator's host.

If the workers of a host have averaged their gradients, one of them sends the average for all
(protocol/hosts/host_aggregation_rules.py).
"""

from __future__ import annotations

from collections.abc import Sequence

from paceline.core.exchange.gradient_push import GradientPusher, Sources
from paceline.core.memory.worker_slot import Slot
from paceline.core.params.average import Average, SlotGradient, shares_of
from paceline.protocol.hosts import host_aggregation_rules


def by_host(
    counted: Sequence[Slot],
    weights: Sequence[float],
    factors: Sequence[float],
    slots: Sequence[Slot],
    number: int,
) -> Sources:
    """Returns the gradients to average in step ``number``, with their coefficients and clipping factors.

    If a host has averaged the gradients of its workers, the average replaces them.
    """
    # Groups the workers (indices in ``counted``) by the rank whose buffer holds their averaged gradient. The key None
    # has the workers whose gradients were not averaged.
    hosts: dict[int | None, list[int]] = {}
    for place, slot in enumerate(counted):
        hosts.setdefault(slot.lies_in(number), []).append(place)
    if list(hosts) == [None]:
        return counted, weights, factors
    sources: list[SlotGradient | Average] = []
    totals: list[tuple[float, float]] = []
    for lies_in, own in hosts.items():
        shares, factor = shares_of([weights[place] for place in own], [factors[place] for place in own])
        sources.append(Average([counted[place] for place in own], shares) if lies_in is None else slots[lies_in])
        totals.append((sum(weights[place] for place in own), factor))
    return sources, [weight for weight, _ in totals], [factor for _, factor in totals]


class MultiHostPusher(GradientPusher):
    sources = staticmethod(by_host)

    def pushed_by(self, worker: int) -> int:
        memory = self._memory
        return host_aggregation_rules.pushed_for(worker, memory.offered, memory.pushed, memory.slots)

    def asked_by(self, worker: int) -> int:
        memory = self._memory
        return host_aggregation_rules.asked_for(worker, memory.offered, memory.asked, memory.slots)

    def is_awaited_by(self, worker: int, number: int) -> bool:
        return host_aggregation_rules.awaits(worker, self._rank, number, self._memory)
