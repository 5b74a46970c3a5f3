"""Chooses ``--pace auto`` and ``--codec auto`` for several machines, from measured steps and links.

``sync`` trains the script's own model, so it stays while backward hides most of its exchange. Otherwise the workers
overlap their averages with their steps, and average as often as the slowest link allows (docs/design/measuring.md).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from statistics import harmonic_mean

from paceline.paces import MIN_AUTO_PERIOD, Local, Overlap, Pace, Sync

# Codec -> its fraction of the bytes of float32
SIZE_RATIO_BY_CODEC = {"none": 1.0, "bf16": 1 / 2, "int8": 17 / 64, "int4": 9 / 64, "int2": 5 / 64}
AUTO_CODECS = ("none", "bf16", "int8", "int4")  # the mildest first; int2 costs too much accuracy
CODEC_BYTES_PER_S = 1e9  # assumed speed of encoding and decoding
CHEAP_FRACTION = 0.25  # an exchange is cheap if it adds at most this fraction to the time of the steps
ROUND_TRIPS_PER_ROUND = 2  # for which a step of ``sync`` or the end of a period blocks
MAX_ROUND_TRIP_FRACTION = 0.2  # of a period
TRANSFER_MARGIN = 1.25  # an overlapped transfer gets this multiple of its predicted time
SMALL_PERIOD = 4  # a stronger codec is chosen only to shorten a longer period
MAX_PERIOD = 500
MIN_IMBALANCE = 1.3  # ratio of the slowest to the fastest worker's step from which ``--balance`` pays
BACKWARD_FRACTION = 0.6  # of a step's computing
UNHIDDEN_FRACTION = 0.1  # of a gradient: its last bucket is complete only when backward ends
# The part of a step that does not shrink with its batch. Half a batch costs 12 to 16 % more CPU time for each sample.
FIXED_STEP_FRACTION = 0.12
FIXED_STEP_S = 0.002
# These fit the efficiencies in docs/design/measuring.md, which were measured for up to four workers.
_LOSS_PER_ADDED_BATCH = 0.035
_LOSSLESS_PERIOD = 3
_DRIFT_EXPONENT = 0.1  # for each doubling of the workers
_MAX_DRIFT_EXPONENT = 0.2


class Route(IntEnum):
    """How the hosts average, the fastest first."""

    MESH = 0  # each host averages a shard
    ONE_REDUCER = 1  # the first host's worker averages everything; only at local steps
    COORDINATOR = 2  # each worker sends its own values to the coordinator, and waits for the result


@dataclass(frozen=True, kw_only=True)
class ClusterMeasurement:
    step_s_by_host: Sequence[Sequence[float]]  # each worker's time for a step, without the exchange
    link_bytes_per_s: float  # of the slowest link, in its slower direction
    round_trip_s: float
    compressible_bytes: int  # the dense float32 gradients of a step
    other_bytes: int = 0
    unused_bytes: int = 0  # of ``compressible_bytes``: zeros that a gradient leaves out, such as an embedding's rows
    hiding_fraction: float = BACKWARD_FRACTION  # the part of a step during which its gradient can travel
    num_server_hosts: int = 0  # 0 if the hosts all-reduce
    half_precision_bytes: int = 0  # only an all-reduce and local steps compress these
    route: Route = Route.MESH  # of local steps
    has_same_arithmetic: bool = True  # hosts all-reduce gradients only if they compute the same bits

    @property
    def can_overlap(self) -> bool:
        return self.route != Route.COORDINATOR and not self.num_server_hosts

    def choose_route(self, *, averages_parameters: bool) -> Route:
        if averages_parameters:
            return self.route
        return Route.MESH if self.route == Route.MESH and self.has_same_arithmetic else Route.COORDINATOR

    @property
    def hidden_steps(self) -> float:
        """For how many steps a gradient travels while backward computes. A star's parameters travel after the step."""
        is_allreduce = self.choose_route(averages_parameters=False) == Route.MESH and not self.num_server_hosts
        return self.hiding_fraction if is_allreduce else 0.0

    @property
    def step_times_s(self) -> list[float]:
        return [step_s for host in self.step_s_by_host for step_s in host]

    @property
    def imbalance(self) -> float:
        return max(self.step_times_s) / min(self.step_times_s)

    def transfer_s(self, codec: str, *, averages_parameters: bool = False) -> float:
        """Predicts the time to exchange the whole model once, without round trips."""
        num_hosts = len(self.step_s_by_host)
        num_workers = len(self.step_times_s)
        route = self.choose_route(averages_parameters=averages_parameters)
        num_copies = {
            Route.MESH: 2 * (num_hosts - 1) / num_hosts,
            Route.ONE_REDUCER: num_hosts - 1,  # the first host receives and sends at the same time
            Route.COORDINATOR: 2 * num_workers * (num_hosts - 1) / num_hosts,
        }[route]
        if self.num_server_hosts:  # the servers receive from all workers, then send to all
            num_copies = 2 * max(1, num_workers / self.num_server_hosts)
        ratio = SIZE_RATIO_BY_CODEC[codec]
        compresses_16_bits = (averages_parameters or route == Route.MESH) and not self.num_server_hosts
        half_ratio = min(1.0, 2 * ratio) if compresses_16_bits else 1.0
        dense_bytes: float = self.compressible_bytes
        if not averages_parameters:  # in a star, whole parameters come back
            dense_bytes -= self.unused_bytes if route == Route.MESH else self.unused_bytes / 2
        size_bytes = dense_bytes * ratio + self.half_precision_bytes * half_ratio + self.other_bytes
        coding_s = 0.0 if codec == "none" else dense_bytes / CODEC_BYTES_PER_S
        return num_copies * size_bytes / self.link_bytes_per_s + coding_s


@dataclass(frozen=True)
class PaceChoice:
    """``speedup``: a rough estimate of how much sooner the machines reach a loss than the fastest alone."""

    pace: Pace
    codec: str
    balance: bool
    speedup: float


def first_codec(pace: Pace) -> str:
    """Returns the codec for links that are not measured yet. An average at every step loses nothing with int4."""
    return "int4" if pace.averages_gradients else "int8"


def choose_pace(
    cluster: ClusterMeasurement, *, pace: Pace | None = None, codec: str | None = None, may_balance: bool = False
) -> PaceChoice:
    """Chooses ``pace`` and ``codec`` where they are None, and whether to balance the batches."""
    balance = may_balance and cluster.imbalance >= MIN_IMBALANCE
    step_s = _mean_step_s(cluster, pace or Sync(), is_balanced=balance)
    # From here on, all times are in steps.
    names = [codec] if codec else AUTO_CODECS
    gradients = {name: _unhidden(cluster.transfer_s(name) / step_s, cluster.hidden_steps) for name in names}
    averages = {name: cluster.transfer_s(name, averages_parameters=True) / step_s for name in names}
    round_trip = cluster.round_trip_s / step_s
    if pace is None:
        choose_period = _choose_overlap if cluster.can_overlap else _choose_local_sgd
        pace, codec = _choose_sync(gradients, round_trip) or choose_period(averages, round_trip)
    else:
        codec = _choose_codec(_effective_pace(pace, cluster), averages if pace.averages_parameters else gradients)
    batches_per_s = predict_batches_per_s(cluster, pace, codec, is_balanced=balance)
    alone_batches_per_s = max(len(host) / max(host) for host in cluster.step_s_by_host)
    efficiency = progress_per_sample(pace, len(cluster.step_times_s), keeps_batch=False)
    return PaceChoice(pace, codec, balance, efficiency * batches_per_s / alone_batches_per_s)


def predict_batches_per_s(cluster: ClusterMeasurement, pace: Pace, codec: str, *, is_balanced: bool = False) -> float:
    step_s = _mean_step_s(cluster, pace, is_balanced=is_balanced)
    transfer = cluster.transfer_s(codec, averages_parameters=pace.averages_parameters) / step_s
    wait = _wait_per_step(_effective_pace(pace, cluster), transfer, cluster.round_trip_s / step_s, cluster.hidden_steps)
    return len(cluster.step_times_s) / step_s / (1 + wait)


def _mean_step_s(cluster: ClusterMeasurement, pace: Pace, *, is_balanced: bool) -> float:
    waits_for_slowest = pace.is_synchronous and not is_balanced
    return max(cluster.step_times_s) if waits_for_slowest else harmonic_mean(cluster.step_times_s)


def _effective_pace(pace: Pace, cluster: ClusterMeasurement) -> Pace:
    return Local(pace.every) if isinstance(pace, Overlap) and not cluster.can_overlap else pace


def _choose_sync(transfers: dict[str, float], round_trip: float) -> tuple[Pace, str] | None:
    for codec, transfer in transfers.items():
        if _wait_per_step(Sync(), transfer, round_trip) <= CHEAP_FRACTION:
            return Sync(), codec
    return None


def _choose_overlap(transfers: dict[str, float], round_trip: float) -> tuple[Pace, str]:
    # A period that is long for its round trips gets no milder codec: a full link would make them longer still.
    periods = {codec: _shortest_period(transfer, 0.0) for codec, transfer in transfers.items()}
    if len(periods) > 1:  # int8 takes less CPU time than bf16, and halves the wait at an epoch's end
        del periods["bf16"]
    codec = next(codec for codec, period in periods.items() if period <= max(SMALL_PERIOD, min(periods.values())))
    period = min(_shortest_period(transfers[codec], round_trip), MAX_PERIOD)
    return Overlap(period, _shortest_delay(period, transfers[codec], round_trip)), codec


def _choose_local_sgd(transfers: dict[str, float], round_trip: float) -> tuple[Pace, str]:
    """Returns ``local:H`` with the least H that keeps the exchange under CHEAP_FRACTION, and the codec for it."""
    waits = {codec: _wait_per_step(Sync(), transfer, round_trip) for codec, transfer in transfers.items()}
    period = min(max(math.ceil(min(waits.values()) / CHEAP_FRACTION), MIN_AUTO_PERIOD), MAX_PERIOD)
    return Local(period), _choose_codec(Local(period), waits)


def _shortest_period(transfer: float, round_trip: float) -> int:
    for_round_trips = math.floor(ROUND_TRIPS_PER_ROUND * round_trip / MAX_ROUND_TRIP_FRACTION) + 1
    return max(MIN_AUTO_PERIOD, math.ceil(TRANSFER_MARGIN * transfer) + 1, for_round_trips)


def _shortest_delay(period: int, transfer: float, round_trip: float) -> int:
    """Returns the shortest delay that covers a round trip and one of the ``period - delay`` fragments."""
    delays = range(1, period)
    return next((delay for delay in delays if transfer / (period - delay) + round_trip <= delay), period // 2)


def _choose_codec(pace: Pace, transfers: dict[str, float]) -> str:
    """Returns the mildest codec whose transfer is cheap or hidden at this pace, else the fastest."""
    limit = (pace.every - 1) / TRANSFER_MARGIN if isinstance(pace, Overlap) else CHEAP_FRACTION * pace.local_steps
    return next(codec for codec, transfer in transfers.items() if transfer <= max(limit, min(transfers.values())))


def _wait_per_step(pace: Pace, transfer: float, round_trip: float, backward: float = 0.0) -> float:
    if isinstance(pace, Overlap):
        transfer = max(0.0, transfer - (pace.every - 1))
    elif pace.averages_gradients:
        transfer = _unhidden(transfer, backward)
    return (transfer + ROUND_TRIPS_PER_ROUND * round_trip) / pace.local_steps


def _unhidden(transfer: float, backward: float) -> float:
    return max(transfer - backward, UNHIDDEN_FRACTION * transfer)


def progress_per_sample(pace: Pace, num_workers: int, *, keeps_batch: bool) -> float:
    """Returns the fraction of the run's samples with which the script's own job reaches the same loss.
    ``keeps_batch``: the workers' batches add up to the script's global batch; otherwise each has a whole one."""
    num_batches = 1 if keeps_batch else num_workers
    efficiency = 1 / (1 + _LOSS_PER_ADDED_BATCH * (num_batches - 1))
    if pace.averages_gradients:
        return efficiency
    exponent = min(_DRIFT_EXPONENT * math.log2(num_workers), _MAX_DRIFT_EXPONENT)
    return efficiency * math.pow(max(num_batches * pace.local_steps / _LOSSLESS_PERIOD, 1), -exponent)


def divided_step_s(whole_s: float, share: float) -> float:
    """Predicts the time of a step on this ``share`` of the batch."""
    fixed_s = min(FIXED_STEP_FRACTION * whole_s + FIXED_STEP_S, whole_s)
    return fixed_s + share * (whole_s - fixed_s)


def whole_step_s(step_s: float, share: float) -> float:
    """Reverses ``divided_step_s``."""
    return max((step_s - (1 - share) * FIXED_STEP_S) / (share + (1 - share) * FIXED_STEP_FRACTION), step_s)
