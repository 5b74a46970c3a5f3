"""Simulates training with many workers, from the step times that were measured in a run with few workers.

Each simulated worker has its own machine and network link. It replays the measured step times, from a random offset.
Gradients are sent only after the backward pass, although real runs overlap the two.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

import numpy as np

from paceline.cli.planning.throughput_model import all_reduce_s
from paceline.paces import Pace
from paceline.report.series import FloatColumn

LONGEST_BOUND = 1000  # a larger staleness bound is simulated as unbounded, since hardly any run reaches it


class MeasuredSteps(NamedTuple):
    """The timings of a real run, which the simulation replays.

    ``computing_s``: a worker's compute time in each step. ``exchanging_s``: the mean time per step to copy, average and
    update parameters within a machine. ``batch``: one worker's samples per step.
    """

    computing_s: FloatColumn
    exchanging_s: float
    batch: float


class Cluster(NamedTuple):
    """The simulated cluster.

    ``link_s``: the seconds that a machine needs to send one full gradient, while it receives another. ``slow``: the
    fraction (0 to 1) of workers that are stragglers, and ``times``: their slowdown factor. ``cores``: the number of
    cores that the workers share; None if each has its own.
    """

    workers: int
    link_s: float = 0.0
    slow: float = 0.0
    times: float = 1.0
    cores: int | None = None


class Simulated(NamedTuple):
    """The result of a simulation.

    ``efficiency``: the speed as a fraction of the ideal speed, at which no worker waits or sends anything. The rest is
    ``lost_to_stragglers`` (waiting for slow workers and randomly slow steps) or ``lost_to_links`` (network time).
    """

    samples_per_s: float
    efficiency: float
    lost_to_stragglers: float
    lost_to_links: float


def simulate(steps: MeasuredSteps, pace: Pace, cluster: Cluster, seed: int = 0) -> Simulated:
    """Simulates training in any synchronization mode except quorum. With ``sync``, machines average their gradients by
    all-reduce. In the other modes, all machines send to one central machine and get parameters back."""
    workers, samples = cluster.workers, steps.batch * pace.local_steps
    ideal = float(workers * steps.batch / (steps.computing_s.mean() + steps.exchanging_s))
    between_s = _seconds_between_exchanges(steps, pace, cluster, np.random.default_rng([seed, workers]))
    # The all-reduce time also approximates async mode, where a worker sends a gradient and receives parameters
    sent_s = all_reduce_s(workers, cluster.link_s)
    if pace.averages_parameters:
        sent_s *= workers  # all workers upload, then download, through the central machine's single link
    without_links, speed = (samples * float((1 / (between_s + wire_s)).sum()) for wire_s in (0.0, sent_s))
    if pace.applies_on_arrival and sent_s:
        speed = min(speed, samples * 2 / sent_s)  # the central machine's network link limits the speed
    lost = max(1 - without_links / ideal, 0.0), (without_links - speed) / ideal
    return Simulated(speed, speed / ideal, *lost)


def _seconds_between_exchanges(
    steps: MeasuredSteps, pace: Pace, cluster: Cluster, random: np.random.Generator
) -> FloatColumn:
    """Returns each worker's mean time in seconds between two of its synchronizations, without network time."""
    count, every = len(steps.computing_s), pace.local_steps
    rounds, rest = divmod(every, count)
    sums = np.append(0.0, np.cumsum(np.tile(steps.computing_s, 2)))
    # For each starting step, the compute time of the next ``every`` steps
    spent_s = rounds * sums[count] + sums[rest : rest + count] - sums[:count]
    spent_s += every * steps.exchanging_s
    workers, cores = cluster.workers, min(cluster.cores or cluster.workers, cluster.workers)
    turns = math.ceil(workers / cores)
    slower: FloatColumn = np.zeros(turns * cores)
    slower[:workers] = 1.0
    slower[: round(cluster.slow * workers)] = cluster.times
    slower = slower.reshape(turns, cores)  # each column holds the workers that take turns on one core
    bound = 0 if pace.meets_in_rounds else pace.bound
    if bound is None or bound > LONGEST_BOUND:
        return np.tile(slower.sum(0) * float(spent_s.mean()), turns)[:workers]
    place = random.integers(count, size=slower.shape)
    now = begun = np.zeros(cores)
    # For each recent step, the time at which the slowest worker finished it
    all_done = deque([0.0] * (bound + 1), maxlen=bound + 1)
    fill = 4 * bound  # warm-up steps, in which the fast workers reach the staleness bound; they are not timed
    for step in range(fill + count):
        if step == fill:
            begun = now
        now = now + (slower * spent_s[place]).sum(0)
        all_done.append(float(now.max()))
        now = np.maximum(now, all_done[0])
        place = (place + every) % count
    return np.tile((now - begun) / count, turns)[:workers]
