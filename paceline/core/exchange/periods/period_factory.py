"""Chooses the class of a pace's periods."""

from __future__ import annotations

from paceline.core.exchange.periods.downpour import DownpourPeriod
from paceline.core.exchange.periods.local_sgd import LocalSGDPeriod
from paceline.core.exchange.periods.overlap import OverlapPeriod
from paceline.core.exchange.periods.period import Period, ReplicaOwner
from paceline.paces import Pace


def make_period(owner: ReplicaOwner, pace: Pace, *, is_balanced: bool = False) -> Period:
    if pace.averages_parameters:
        return (OverlapPeriod if pace.num_fragments else LocalSGDPeriod)(owner, pace, is_balanced=is_balanced)
    return (Period if pace.sends_gradients else DownpourPeriod)(owner, pace, is_balanced=is_balanced)
