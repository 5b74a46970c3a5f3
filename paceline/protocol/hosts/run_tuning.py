"""Keeps choosing for ``--pace auto`` and ``--codec auto`` while a run trains: the period, the codec, the balance,
and which machines wait (docs/design/measuring.md).

``choose_tuning`` compares predictions from the measured steps and links. These hardly depend on the choice, so
a choice does not undo its own reason. ``tuning_policy.py`` decides when to follow it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import product, starmap
from statistics import harmonic_mean
from typing import NamedTuple

import msgspec

from paceline.events import MachineStatus
from paceline.paces import Local, Overlap, Pace, Sync
from paceline.protocol.hosts.pace_choice import (
    CHEAP_FRACTION,
    MAX_PERIOD,
    MIN_IMBALANCE,
    MIN_PERIOD,
    ClusterMeasurement,
    Route,
    predict_batches_per_s,
    progress_per_sample,
)
from paceline.protocol.machine_speeds import (
    describe_link,
    format_bits_per_s,
    format_seconds,
    link_bytes_per_s,
)

# Codec -> the assumed progress per sample. With local steps, int8 takes less CPU time than bf16.
PROGRESS_BY_CODEC = {"none": 1.0, "int8": 0.995, "int4": 0.97}
MIN_GAIN = 1.1
MIN_GAIN_OF_WAITING = 1.05
LINK_MARGIN = 1.5
# The part of the ideal speed that is expected of balanced batches. It is lower while they are equal: a machine that
# would add little then waits, which helps at once and leaves the script's batches alone.
BALANCE_EFFICIENCY = 0.92
FIRST_BALANCE_EFFICIENCY = 0.83


class Tuning(NamedTuple):
    doublings: int  # of the pace's period
    codec: str


@dataclass(frozen=True, kw_only=True)
class RunMeasurement:
    """``machines``: those that train or are joining; the first never waits. ``size_bytes``: of one update in float32,
    or as it is sent if the codec is fixed and the workers send gradients."""

    machines: Sequence[MachineStatus]
    size_bytes: int
    has_hub: bool = False  # True if all exchanges pass through the first machine
    may_wait: bool = True  # False if the machines hold state that no other has
    step_ranges_s: Mapping[str, tuple[float, float]] = field(default_factory=dict)  # as in ``WorkerStatuses``
    is_balanced: bool = False


@dataclass(frozen=True, kw_only=True)
class TuningLimits:
    """What the user has left to paceline."""

    pace: Pace
    may_double: bool = False
    may_change_codec: bool = False
    min_workers: float = math.inf  # no machine waits if fewer would be left


@dataclass(frozen=True)
class TuningChange:
    """``kind``: why the change is made. ``reason``: a line for the user. ``wait_reasons``: by the name of each machine
    that begins to wait, or "" if it is tried again."""

    kind: str
    tuning: Tuning
    reason: str
    wait_reasons: Mapping[str, str] = field(default_factory=dict)


def choose_tuning(run: RunMeasurement, limits: TuningLimits, current: Tuning) -> TuningChange | None:
    """Returns a change that would make the run faster, or let it learn more from each sample."""
    is_measured = _is_measured(run)
    run = _with_estimates(run)
    if not run.machines:
        return None
    progress, _ = _find_best(run, limits, current)
    rest = None
    for fewer in _without_slowest(run, limits):
        needed = progress * (MIN_GAIN_OF_WAITING if rest is None else 1.0)
        if (with_fewer := _find_best(fewer, limits, current, above=needed)[0]) > needed:
            progress = with_fewer
            rest = fewer
    if rest is not None:
        gain = progress / predict_progress(run if run.is_balanced else replace(run, step_ranges_s={}), limits, current)
        return _explain_waiting(run, rest, limits, _find_faster(rest, limits, current), gain)
    if reason := _explain_imbalance(run):
        return TuningChange("balance", current, reason)
    if (faster := _find_faster(run, limits, current)) != current:
        return TuningChange("faster", faster, _explain_tuning(run, limits, current, faster))
    _, milder = _find_best(_with_slower_links(run), limits, current)
    if is_measured and tuning_quality(limits, milder) > tuning_quality(limits, current):
        return TuningChange("milder", milder, _explain_tuning(run, limits, milder, milder))
    return None


def predict_progress(run: RunMeasurement, limits: TuningLimits, tuning: Tuning) -> float:
    """Returns batches a second, weighted by what each is worth with this period and codec."""
    if len(run.machines) == 1:
        (machine,) = run.machines
        alone = limits.pace if len(machine.ranks) > 1 or limits.pace.sends_gradients else Local(MIN_PERIOD)
        return progress_per_sample(alone) * len(machine.ranks) / (machine.step_s or math.inf)
    pace = doubled_pace(limits.pace, tuning.doublings)
    cluster = _as_cluster(run, limits.pace)
    codec = tuning.codec if pace.averages_parameters else "none"
    return tuning_quality(limits, tuning) * predict_batches_per_s(cluster, pace, codec)


def predict_best_progress(run: RunMeasurement, limits: TuningLimits, current: Tuning) -> float:
    """Returns ``predict_progress`` with the best period and codec; infinity until all steps and links are measured."""
    return _find_best(run, limits, current)[0] if _is_measured(run) else math.inf


def would_help(machine: MachineStatus, run: RunMeasurement, limits: TuningLimits, tuning: Tuning) -> bool:
    """Assumes that the waiting ``machine`` needs as long for any batch, since that may be why it waits."""
    if run.step_ranges_s and machine.step_s:
        run = replace(run, step_ranges_s={**run.step_ranges_s, machine.name: (machine.step_s, machine.step_s)})
    without, larger = map(_with_estimates, (run, replace(run, machines=[*run.machines, machine])))
    if not without.machines:
        return False
    progress, _ = _find_best(_with_slower_links(larger), limits, tuning)
    return progress >= MIN_GAIN * _find_best(without, limits, tuning)[0]


def is_sync_cheap(run: RunMeasurement) -> bool:
    """True if several machines that train could exchange each step's gradients without a codec."""
    if not _is_measured(run):
        return False
    cluster = _as_cluster(_with_slower_links(run), Sync())
    most = len(cluster.step_times_s) / max(cluster.step_times_s)
    return (1 + CHEAP_FRACTION) * predict_batches_per_s(cluster, Sync(), "none") >= most


def doubled_pace(pace: Pace, doublings: int) -> Pace:
    if isinstance(pace, Overlap):
        return Overlap(pace.every << doublings, (pace.delay or 1) << doublings)
    return replace(pace, every=pace.every << doublings) if isinstance(pace, Local) else pace


def _is_measured(run: RunMeasurement) -> bool:
    has_all = all(machine.step_s and math.isfinite(link_bytes_per_s(machine)) for machine in run.machines)
    return has_all and len(run.machines) > 1


def tuning_quality(limits: TuningLimits, tuning: Tuning) -> float:
    return progress_per_sample(doubled_pace(limits.pace, tuning.doublings)) * PROGRESS_BY_CODEC.get(tuning.codec, 1.0)


def _find_faster(run: RunMeasurement, limits: TuningLimits, current: Tuning) -> Tuning:
    """Returns a longer period or a stronger codec if that gains enough; else ``current``."""
    needed = MIN_GAIN * predict_progress(run, limits, current)
    return _find_best(run, limits, current, above=needed, max_quality=tuning_quality(limits, current))[1]


def _find_best(
    run: RunMeasurement, limits: TuningLimits, current: Tuning, *, above: float = 0.0, max_quality: float = math.inf
) -> tuple[float, Tuning]:
    """Returns the best ``predict_progress`` with its period and codec; ``(above, current)`` if none beats ``above``."""
    if len(run.machines) == 1:
        return max(above, predict_progress(run, limits, current)), current
    most_batches_per_s = sum(len(machine.ranks) for machine in run.machines) / _predict_step_s(run)
    best = above, current
    for quality, tuning in _list_tunings(limits, current.codec):
        if quality * most_batches_per_s <= best[0]:
            break
        if quality <= max_quality and (progress := predict_progress(run, limits, tuning)) > best[0]:
            best = progress, tuning
    return best


@cache
def _list_tunings(limits: TuningLimits, codec: str) -> list[tuple[float, Tuning]]:
    """Returns the allowed tunings with their quality, the highest first."""
    doublings = range(max((MAX_PERIOD // limits.pace.local_steps).bit_length(), 1) if limits.may_double else 1)
    tunings = starmap(Tuning, product(doublings, PROGRESS_BY_CODEC if limits.may_change_codec else [codec]))
    return sorted(((tuning_quality(limits, tuning), tuning) for tuning in tunings), reverse=True)


def _with_estimates(run: RunMeasurement) -> RunMeasurement:
    """Assumes the best of a machine that has yet to train: fast steps, and that its download has shared a link with
    all other machines. Ignores all link speeds while several machines have yet to train. Returns no machine if none
    has trained. Steps are those with the script's batch size."""
    run = replace(run, machines=[with_script_batch_size(machine, run) for machine in run.machines])
    step_times_s = [machine.step_s for machine in run.machines if machine.step_s]

    def estimate(machine: MachineStatus) -> MachineStatus:
        guess = msgspec.structs.replace(machine, step_s=machine.step_s or min(step_times_s))
        # Several joining machines share the sender's link unevenly, so no measured speed is reliable.
        if len(run.machines) > len(step_times_s) + 1:
            return msgspec.structs.replace(guess, send_bytes_per_s=None, receive_bytes_per_s=None)
        return guess if machine.step_s else _scale_link(guess, len(run.machines))

    return replace(run, machines=[estimate(each) for each in run.machines if step_times_s])


def with_script_batch_size(machine: MachineStatus, run: RunMeasurement) -> MachineStatus:
    step_range_s = run.step_ranges_s.get(machine.name)
    return msgspec.structs.replace(machine, step_s=step_range_s[1]) if step_range_s else machine


def _with_slower_links(run: RunMeasurement) -> RunMeasurement:
    return replace(run, machines=[_scale_link(machine, 1 / LINK_MARGIN) for machine in run.machines])


def _scale_link(machine: MachineStatus, factor: float) -> MachineStatus:
    send = machine.send_bytes_per_s
    receive = machine.receive_bytes_per_s
    return msgspec.structs.replace(
        machine, send_bytes_per_s=send and factor * send, receive_bytes_per_s=receive and factor * receive
    )


def _predict_step_s(run: RunMeasurement) -> float:
    """Returns how long the slowest worker computes for a step, with balanced batches if those are possible."""
    step_times_s = [machine.step_s or math.inf for machine in run.machines for _ in machine.ranks]
    if not run.step_ranges_s:
        return max(step_times_s)
    ideal_s = harmonic_mean(step_times_s)
    shortest_s = max(run.step_ranges_s.get(machine.name, (0.0,))[0] for machine in run.machines)
    efficiency = BALANCE_EFFICIENCY if run.is_balanced else FIRST_BALANCE_EFFICIENCY
    return min(max(ideal_s / efficiency, shortest_s), max(step_times_s))


def _explain_imbalance(run: RunMeasurement) -> str:
    """Returns why the run should turn ``--balance`` on; "" if it should not."""
    times = sorted((machine.step_s or 0.0, machine.name) for machine in run.machines)
    fastest_s, _ = times[0]
    slowest_s, name = times[-1]
    if run.is_balanced or not run.step_ranges_s or slowest_s < MIN_IMBALANCE * fastest_s:
        return ""
    steps = f"computes a step in {format_seconds(slowest_s)} instead of {format_seconds(fastest_s)}"
    return f"--balance: {name} {steps}, so faster machines get larger parts of each batch"


def _as_cluster(run: RunMeasurement, pace: Pace) -> ClusterMeasurement:
    first, *others = run.machines
    has_hub = run.has_hub and len(others) > 1
    step_s = _predict_step_s(run)
    copies = len(others) if has_hub else 1  # that the first link carries, for each one on another link
    return ClusterMeasurement(
        step_s_by_host=[[step_s] * len(machine.ranks) for machine in run.machines],
        link_bytes_per_s=min(link_bytes_per_s(first), copies * min(map(link_bytes_per_s, others))),
        round_trip_s=max(machine.round_trip_s for machine in run.machines),
        compressible_bytes=run.size_bytes,
        route=Route.MESH if not has_hub else Route.ONE_REDUCER if pace.averages_parameters else Route.COORDINATOR,
    )


def _without_slowest(run: RunMeasurement, limits: TuningLimits) -> Iterator[RunMeasurement]:
    """Yields the run without its slowest machine, its two slowest, and so on; by steps, and by links."""
    first, *others = run.machines
    orders = [sorted(others, key=link_bytes_per_s, reverse=True), sorted(others, key=lambda each: each.step_s or 0.0)]
    for order, count in product(orders, reversed(range(len(others)))):
        machines = [first, *order[:count]]
        if run.may_wait and sum(len(machine.ranks) for machine in machines) >= limits.min_workers:
            yield replace(run, machines=machines)


def _explain_tuning(run: RunMeasurement, limits: TuningLimits, judged: Tuning, chosen: Tuning) -> str:
    cluster = _as_cluster(run, limits.pace)
    slowest = run.machines[0]
    if cluster.link_bytes_per_s < link_bytes_per_s(slowest):
        slowest = min(run.machines[1:], key=link_bytes_per_s)
    transfer = format_seconds(cluster.transfer_s(judged.codec, averages_parameters=True))
    text = f"{describe_tuning(limits, chosen)}: an averaging round takes {transfer} {_describe_codec(judged.codec)}"
    if math.isfinite(speed := link_bytes_per_s(slowest)):
        text += f" ({slowest.name} has {format_bits_per_s(speed)})"
    return f"{text}, and a step {format_seconds(max(cluster.step_times_s))}"


def describe_tuning(limits: TuningLimits, tuning: Tuning) -> str:
    return f"averages every {limits.pace.local_steps << tuning.doublings} steps {_describe_codec(tuning.codec)}"


def _describe_codec(codec: str) -> str:
    return "without a codec" if codec == "none" else f"with {codec}"


def _explain_waiting(
    run: RunMeasurement, rest: RunMeasurement, limits: TuningLimits, tuning: Tuning, gain: float
) -> TuningChange:
    others_s = max(machine.step_s or 0.0 for machine in rest.machines)
    reasons = {}
    for machine in run.machines:
        if machine not in rest.machines:
            step_s = machine.step_s or 0.0
            is_step_slow = step_s >= MIN_GAIN * others_s
            steps = f"computes a step in {format_seconds(step_s)} instead of {format_seconds(others_s)}"
            why = steps if is_step_slow else describe_link(machine) or "is too far away"
            reasons[machine.name] = f"it {why}, and the run is {gain:.1f}× faster without it"
    return TuningChange(f"without {sorted(reasons)}", tuning, "", reasons)
