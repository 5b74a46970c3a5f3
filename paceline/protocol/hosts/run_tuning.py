"""Keeps choosing for ``--pace auto`` and ``--codec auto`` while a run trains: the period, the codec, and which machines
wait (docs/design/measuring.md).

``choose_tuning`` compares predictions from the measured steps and links. These hardly depend on the choice, so
a choice does not undo its own reason. ``TuningPolicy`` adds time:

1. A change for speed needs a predicted gain, which must last for CONFIRM_S.
2. A change back must also be right for links that are LINK_MARGIN times slower, and last for RELAX_S. That time doubles
   with each such change.
3. A waiting machine is not measured. It is tried again after a delay that doubles with each failure, and sooner if the
   others have changed so that it would help.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import product, starmap
from typing import NamedTuple

import msgspec

from paceline.events import MachineStatus
from paceline.paces import Local, Overlap, Pace, Sync
from paceline.protocol.hosts.pace_choice import (
    CHEAP_FRACTION,
    MAX_PERIOD,
    MIN_PERIOD,
    ClusterMeasurement,
    Route,
    predict_batches_per_s,
    progress_per_sample,
)
from paceline.protocol.machine_speeds import (
    MIN_STEP_SAMPLES,
    STEP_WINDOW_S,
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
CONFIRM_S = 5.0
RELAX_S = 30.0
RETRY_COST_FACTOR = 20  # failed tries of a machine take at most one part in this many of the time
_EARLY_RETRY_FRACTION = 0.1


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


@dataclass(frozen=True, kw_only=True)
class TuningLimits:
    """What the user has left to paceline."""

    pace: Pace
    may_double: bool = False
    may_change_codec: bool = False
    min_workers: float = math.inf  # no machine waits if fewer would be left
    is_balanced: bool = False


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
        gain = progress / predict_progress(run, limits, current)
        return _explain_waiting(run, rest, limits, _find_faster(rest, limits, current), gain)
    if (faster := _find_faster(run, limits, current)) != current:
        return TuningChange("faster", faster, _explain_tuning(run, limits, current, faster))
    _, milder = _find_best(_with_slower_links(run), limits, current)
    if is_measured and _quality(limits, milder) > _quality(limits, current):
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
    return _quality(limits, tuning) * predict_batches_per_s(cluster, pace, codec, is_balanced=limits.is_balanced)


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


def _quality(limits: TuningLimits, tuning: Tuning) -> float:
    return progress_per_sample(doubled_pace(limits.pace, tuning.doublings)) * PROGRESS_BY_CODEC.get(tuning.codec, 1.0)


def _find_faster(run: RunMeasurement, limits: TuningLimits, current: Tuning) -> Tuning:
    """Returns a longer period or a stronger codec if that gains enough; else ``current``."""
    needed = MIN_GAIN * predict_progress(run, limits, current)
    return _find_best(run, limits, current, above=needed, max_quality=_quality(limits, current))[1]


def _find_best(
    run: RunMeasurement, limits: TuningLimits, current: Tuning, *, above: float = 0.0, max_quality: float = math.inf
) -> tuple[float, Tuning]:
    """Returns the best ``predict_progress`` with its period and codec; ``(above, current)`` if none beats ``above``."""
    if len(run.machines) == 1:
        return max(above, predict_progress(run, limits, current)), current
    step_times_s = [machine.step_s or math.inf for machine in run.machines for _ in machine.ranks]
    most_batches_per_s = len(step_times_s) / (min if limits.is_balanced else max)(step_times_s)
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
    return sorted(((_quality(limits, tuning), tuning) for tuning in tunings), reverse=True)


def _with_estimates(run: RunMeasurement) -> RunMeasurement:
    """Assumes the best of a machine that has yet to train: fast steps, and that its download has shared a link with
    all other machines. Returns no machine if none has trained."""
    step_times_s = [machine.step_s for machine in run.machines if machine.step_s]

    def estimate(machine: MachineStatus) -> MachineStatus:
        return _scale_link(msgspec.structs.replace(machine, step_s=min(step_times_s)), len(run.machines))

    return replace(run, machines=[each if each.step_s else estimate(each) for each in run.machines if step_times_s])


def _with_slower_links(run: RunMeasurement) -> RunMeasurement:
    return replace(run, machines=[_scale_link(machine, 1 / LINK_MARGIN) for machine in run.machines])


def _scale_link(machine: MachineStatus, factor: float) -> MachineStatus:
    send = machine.send_bytes_per_s
    receive = machine.receive_bytes_per_s
    return msgspec.structs.replace(
        machine, send_bytes_per_s=send and factor * send, receive_bytes_per_s=receive and factor * receive
    )


def _as_cluster(run: RunMeasurement, pace: Pace) -> ClusterMeasurement:
    first, *others = run.machines
    has_hub = run.has_hub and len(others) > 1
    copies = len(others) if has_hub else 1  # that the first link carries, for each one on another link
    return ClusterMeasurement(
        step_s_by_host=[[machine.step_s or math.inf] * len(machine.ranks) for machine in run.machines],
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
    text = f"{_describe_tuning(limits, chosen)}: an average takes {transfer} {_describe_codec(judged.codec)}"
    if math.isfinite(speed := link_bytes_per_s(slowest)):
        text += f" ({slowest.name} has {format_bits_per_s(speed)})"
    return f"{text}, and a step {format_seconds(max(cluster.step_times_s))}"


def _describe_tuning(limits: TuningLimits, tuning: Tuning) -> str:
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
            is_step_slow = step_s >= MIN_GAIN * others_s and not limits.is_balanced
            steps = f"computes a step in {format_seconds(step_s)} instead of {format_seconds(others_s)}"
            why = steps if is_step_slow else describe_link(machine) or "is too far away"
            reasons[machine.name] = f"it {why}, and the run is {gain:.1f} times as fast without it"
    return TuningChange(f"without {sorted(reasons)}", tuning, "", reasons)


class _WaitingMachine(NamedTuple):
    status: MachineStatus  # as it last trained
    since_s: float
    delay_s: float


class TuningPolicy:
    """Follows one run. Call ``update`` about once a second, and carry out each change that it returns."""

    def __init__(self, limits: TuningLimits, codec: str) -> None:
        self.limits = limits
        self.tuning = Tuning(0, codec)
        self._proposal = "", 0.0  # the latest proposal's kind, and since when it is made
        self._num_relaxations = 0
        self._waiting_by_name = dict[str, _WaitingMachine]()
        self._num_waits_by_name = Counter[str]()
        self._proven_time_s_by_name = dict[str, float]()  # if it trains until then, its earlier waits are forgotten

    def update(self, run: RunMeasurement, now_s: float) -> TuningChange | None:
        run = replace(run, machines=[each for each in run.machines if each.name not in self._waiting_by_name])
        change = choose_tuning(run, self.limits, self.tuning)
        kind = change.kind if change else ""
        if kind != self._proposal[0]:
            self._proposal = kind, now_s
        lasting_s = RELAX_S * 2**self._num_relaxations if kind == "milder" else CONFIRM_S
        if change is None or now_s < self._proposal[1] + lasting_s:
            return self._retry_machine(run, now_s)
        self._proposal = "", now_s
        self._num_relaxations += kind == "milder"
        has_other_tuning = change.tuning != self.tuning
        self.tuning = change.tuning
        if not change.wait_reasons:
            return change
        reasons = {
            machine.name: f"{change.wait_reasons[machine.name]}; {self._let_wait(machine, now_s)}"
            for machine in run.machines
            if machine.name in change.wait_reasons
        }
        lines = [f"{name} waits: {reason}" for name, reason in reasons.items()]
        lines += [f"the run {_describe_tuning(self.limits, self.tuning)}"] * has_other_tuning
        return replace(change, reason="; ".join(lines), wait_reasons=reasons)

    def forget(self, name: str) -> None:
        """Call it when a machine has left the run."""
        self._waiting_by_name.pop(name, None)

    def _let_wait(self, machine: MachineStatus, now_s: float) -> str:
        name = machine.name
        if now_s > self._proven_time_s_by_name.get(name, math.inf):
            self._num_waits_by_name[name] = 0
        try_s = STEP_WINDOW_S + CONFIRM_S + MIN_STEP_SAMPLES * (machine.step_s or 0.0)
        delay_s = RETRY_COST_FACTOR * try_s * 2 ** self._num_waits_by_name[name]
        self._num_waits_by_name[name] += 1
        self._waiting_by_name[name] = _WaitingMachine(machine, now_s, delay_s)
        return f"it is tried again within {math.ceil(delay_s / 60)} min"

    def _retry_machine(self, run: RunMeasurement, now_s: float) -> TuningChange | None:
        for name, (status, since_s, delay_s) in self._waiting_by_name.items():
            if now_s >= since_s + delay_s:
                why = "it may be faster by now"
            elif now_s >= since_s + _EARLY_RETRY_FRACTION * delay_s and self._would_help(run, status):
                why = "the other machines have changed"
            else:
                continue
            del self._waiting_by_name[name]
            self._proven_time_s_by_name[name] = now_s + delay_s
            return TuningChange("retry", self.tuning, f"{name} is tried again: {why}", {name: ""})
        return None

    def _would_help(self, run: RunMeasurement, machine: MachineStatus) -> bool:
        without, larger = map(_with_estimates, (run, replace(run, machines=[*run.machines, machine])))
        if not without.machines:
            return False
        progress, _ = _find_best(_with_slower_links(larger), self.limits, self.tuning)
        return progress >= MIN_GAIN * _find_best(without, self.limits, self.tuning)[0]
