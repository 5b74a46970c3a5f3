"""Chooses the class of a pace's periods."""

from __future__ import annotations

from paceline.core.exchange.periods.downpour import DownpourPeriod
from paceline.core.exchange.periods.local_sgd import LocalSGDPeriod
from paceline.core.exchange.periods.period import Period, ReplicaOwner
from paceline.paces import Pace


def make_period(owner: ReplicaOwner, pace: Pace) -> Period:
    if pace.averages_parameters:
        return LocalSGDPeriod(owner, pace.local_steps)
    return (Period if pace.sends_gradients else DownpourPeriod)(owner, pace.local_steps)
