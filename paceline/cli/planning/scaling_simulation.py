"""Simulates training with many workers, from the step times that were measured in a run with few workers.

Each simulated worker has its own machine and network link. It replays the measured step times, from a random offset.
Gradients are sent only after the backward pass, although real runs overlap the two.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

import numpy as np

from paceline.cli.planning.throughput_model import all_reduce_time_s
from paceline.paces import Pace
from paceline.report.metric_series import FloatColumn

MAX_STALENESS_BOUND = 1000  # a larger staleness bound is simulated as unbounded, since hardly any run reaches it


class StepTimeTrace(NamedTuple):
    """The timings of a real run, which the simulation replays.

    ``computing_s``: a worker's compute time in each step. ``exchanging_s``: the mean time per step to copy, average and
    update parameters within a machine. ``batch_size``: one worker's samples per step.
    """

    computing_s: FloatColumn
    exchanging_s: float
    batch_size: float


class SimulatedCluster(NamedTuple):
    """The simulated cluster.

    ``gradient_transfer_s``: the seconds that a machine needs to send one full gradient, while it receives another.
    ``straggler_fraction``: the fraction (0 to 1) of workers that are stragglers, and ``straggler_slowdown``: their
    slowdown factor. ``num_cores_shared_by_workers``: the number of cores that the workers share; None if each has its
    own.
    """

    workers: int
    gradient_transfer_s: float = 0.0
    straggler_fraction: float = 0.0
    straggler_slowdown: float = 1.0
    num_cores_shared_by_workers: int | None = None


class SimulationResult(NamedTuple):
    """The result of a simulation.

    ``efficiency``: the speed as a fraction of the ideal speed, at which no worker waits or sends anything. The
    remaining fraction is split into ``lost_to_stragglers`` (waiting for slow workers and randomly slow steps) and
    ``lost_to_links`` (network time).
    """

    samples_per_s: float
    efficiency: float
    lost_to_stragglers: float
    lost_to_links: float


def simulate_training(steps: StepTimeTrace, pace: Pace, cluster: SimulatedCluster, seed: int = 0) -> SimulationResult:
    """Simulates training in any synchronization mode except quorum. Synchronous modes average by all-reduce. In the
    other modes, all machines send to one central machine and get parameters back."""
    workers = cluster.workers
    samples = steps.batch_size * pace.local_steps
    ideal = float(workers * steps.batch_size / (steps.computing_s.mean() + steps.exchanging_s))
    sync_interval_s = _mean_sync_intervals_s(steps, pace, cluster, np.random.default_rng([seed, workers]))
    # The all-reduce time also approximates async mode, where a worker sends a gradient and receives parameters
    transfer_s = all_reduce_time_s(workers, cluster.gradient_transfer_s)
    if pace.num_fragments:  # the all-reduce begins after the period's first step
        transfer_s = max(transfer_s - float(sync_interval_s.mean()) * (1 - 1 / pace.local_steps), 0.0)
    compute_speed, speed = (samples * float((1 / (sync_interval_s + wire_s)).sum()) for wire_s in (0.0, transfer_s))
    if pace.applies_on_arrival and transfer_s:
        speed = min(speed, samples * 2 / transfer_s)  # the central machine's network link limits the speed
    lost = max(1 - compute_speed / ideal, 0.0), (compute_speed - speed) / ideal
    return SimulationResult(speed, speed / ideal, *lost)


def _mean_sync_intervals_s(
    steps: StepTimeTrace, pace: Pace, cluster: SimulatedCluster, random: np.random.Generator
) -> FloatColumn:
    """Returns each worker's mean time in seconds between two of its synchronizations, without network time."""
    count = len(steps.computing_s)
    local_steps = pace.local_steps
    full_cycles, rest = divmod(local_steps, count)
    sums = np.append(0.0, np.cumsum(np.tile(steps.computing_s, 2)))
    # For each starting step, the compute time of the next ``local_steps`` steps
    spent_s = full_cycles * sums[count] + sums[rest : rest + count] - sums[:count]
    spent_s += local_steps * steps.exchanging_s
    workers = cluster.workers
    cores = min(cluster.num_cores_shared_by_workers or cluster.workers, cluster.workers)
    workers_per_core = math.ceil(workers / cores)
    slowdown: FloatColumn = np.zeros(workers_per_core * cores)
    slowdown[:workers] = 1.0
    slowdown[: round(cluster.straggler_fraction * workers)] = cluster.straggler_slowdown
    slowdown = slowdown.reshape(workers_per_core, cores)  # each column holds the workers that take turns on one core
    bound = 0 if pace.is_synchronous else pace.bound
    if bound is None or bound > MAX_STALENESS_BOUND:
        return np.tile(slowdown.sum(0) * float(spent_s.mean()), workers_per_core)[:workers]
    offsets = random.integers(count, size=slowdown.shape)
    now = np.zeros(cores)
    timing_start = now
    # For each recent step, the time at which the slowest worker finished it
    finish_times = deque([0.0] * (bound + 1), maxlen=bound + 1)
    warmup_steps = 4 * bound  # warm-up steps, in which the fast workers reach the staleness bound; they are not timed
    for step in range(warmup_steps + count):
        if step == warmup_steps:
            timing_start = now
        now = now + (slowdown * spent_s[offsets]).sum(0)
        finish_times.append(float(now.max()))
        now = np.maximum(now, finish_times[0])
        offsets = (offsets + local_steps) % count
    return np.tile((now - timing_start) / count, workers_per_core)[:workers]
