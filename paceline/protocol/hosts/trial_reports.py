"""Defines what workers report in the trial run of ``--pace auto``, and decides when they have measured enough."""

from __future__ import annotations

import math
from collections.abc import Collection
from statistics import median_low
from typing import Annotated

import msgspec

from paceline.protocol.hosts.pace_choice import BACKWARD_FRACTION, MIN_IMBALANCE, ClusterMeasurement, Route
from paceline.protocol.messages import NonNegativeInt

TRIAL_NOTICE_KIND = "trial"  # the text of such a notice is a ``WorkerTrialReport`` as JSON
MAX_TIMED_STEPS = 12
_MIN_STEPS_TO_COMPARE = 3  # a worker that seems slower must confirm that
_ENOUGH_TIMED_S = 3.0  # fewer steps suffice if they take this long
_FIRST_REPORT_TIMEOUT_S = 120.0
_PositiveFloat = Annotated[float, msgspec.Meta(gt=0)]


class LinkSpeed(msgspec.Struct, frozen=True):
    bytes_per_s: _PositiveFloat
    round_trip_s: _PositiveFloat


class WorkerTrialReport(msgspec.Struct):
    """A worker's measurements so far. Only one worker of each host has the ``link`` to the coordinator."""

    rank: NonNegativeInt
    num_workers: NonNegativeInt
    host_id: str
    link: LinkSpeed | None = None
    step_times_s: list[_PositiveFloat] = []  # without the first step, which warms up
    compressible_bytes: NonNegativeInt = 0
    half_precision_bytes: NonNegativeInt = 0
    other_bytes: NonNegativeInt = 0
    has_sparse_gradients: bool = False
    is_on_cpu: bool = True  # a GPU's gradients travel only after backward
    can_balance: bool = False
    has_stopped: bool = False  # True after MAX_TIMED_STEPS, or if the script was about to save
    route: Route = Route.MESH
    arithmetic: str = ""  # equal on hosts that compute the same bits

    @property
    def is_complete(self) -> bool:
        # Leaves out the longest step, which may include a compilation or an evaluation.
        return self.has_stopped or sum(sorted(self.step_times_s)[:-1]) >= _ENOUGH_TIMED_S

    @property
    def step_s(self) -> float:
        return median_low(self.step_times_s)


def is_trial_over(reports: Collection[WorkerTrialReport], idle_s: float) -> bool:
    """``reports``: the latest of each worker that has sent one. ``idle_s``: the time since any of them has changed.

    A worker may never complete its report, since it may wait for a worker that has stopped.
    """
    if not all(report.step_times_s for report in reports):
        return True
    if any(len(reports) < report.num_workers for report in reports):
        return idle_s > _FIRST_REPORT_TIMEOUT_S
    is_doubtful = has_slower_worker(reports) and any(
        len(report.step_times_s) < _MIN_STEPS_TO_COMPARE and not report.has_stopped for report in reports
    )
    return (all(report.is_complete for report in reports) and not is_doubtful) or idle_s > _ENOUGH_TIMED_S


def has_slower_worker(reports: Collection[WorkerTrialReport]) -> bool:
    """True if even a worker's fastest step is much longer than another's usual one. Noise only lengthens steps."""
    fastest_s = min(report.step_s for report in reports)
    return any(min(report.step_times_s) >= MIN_IMBALANCE * fastest_s for report in reports)


def merge_trial_reports(reports: Collection[WorkerTrialReport], num_server_hosts: int) -> ClusterMeasurement:
    """Each report must have a timed step."""
    step_s_by_host: dict[str, list[float]] = {}
    for report in reports:
        step_s_by_host.setdefault(report.host_id, []).append(report.step_s)
    links = [report.link for report in reports if report.link is not None]
    return ClusterMeasurement(
        step_s_by_host=list(step_s_by_host.values()),
        link_bytes_per_s=min((link.bytes_per_s for link in links), default=math.inf),
        round_trip_s=max((link.round_trip_s for link in links), default=0.0),
        compressible_bytes=max(report.compressible_bytes for report in reports),
        other_bytes=max(report.other_bytes for report in reports),
        hiding_fraction=BACKWARD_FRACTION if all(report.is_on_cpu for report in reports) else 0.0,
        num_server_hosts=num_server_hosts,
        half_precision_bytes=max(report.half_precision_bytes for report in reports),
        route=max(report.route for report in reports),
        has_same_arithmetic=len({report.arithmetic for report in reports}) == 1,
    )
