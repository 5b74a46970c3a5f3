"""Decides for ``--auto`` which invited machines may have ranks of a script for torchrun (docs/design/measuring.md).

1. A machine is admitted once the run's speed without it is measured. That speed is the machine's *baseline*.
2. The machines with the newest baseline are compared with it. If they do not pay, their ranks move back and they wait.
3. A waiting machine is tried again after a delay that doubles with each failure.
4. Machines that have divided short steps since the run's start pause once, so that they get a baseline too. A GPU may
   need as long for half a batch as for a whole one, and only a measurement shows that.

With ``run.wrap``, machines join without being admitted, and ``tuning_policy.py`` lets slow ones wait. The same rules
catch the costs that it cannot predict, such as the averages of ``run.barrier()``. Each sample then counts as a step.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import NamedTuple

from paceline.protocol.hosts.run_tuning import (
    RunMeasurement,
    Tuning,
    TuningLimits,
    choose_tuning,
    predict_best_progress,
    tuning_quality,
)
from paceline.protocol.hosts.tuning_policy import CHANGES_BACK, CONFIRM_S, RELAX_S, RETRY_COST_FACTOR
from paceline.protocol.machine_speeds import STEP_WINDOW_S, describe_link, format_seconds

MIN_SPEED_RATIO = 0.97  # of the baseline; it leaves room for the error of two measurements
START_PATIENCE_S = 45.0  # how much longer than the run's own start a moved rank may take
SPEED_WINDOW_S = 20.0
SHORT_STEP_S = 0.25  # for a whole batch
BASELINE_DELAY_S = 60.0  # by then the run has chosen its pace and codec
_MIN_INTERVALS = 3
_MIN_INTERVAL_S = 0.5  # shorter periods are merged
_START_PERIODS = 3  # a moved rank repeats one period, and reports two before it counts as training


class Speed(NamedTuple):
    """``step_s``: the whole time of a step, with its part of the averages."""

    step_s: float
    tuning: Tuning


@dataclass(frozen=True, kw_only=True)
class RankLocations:
    """``names``: the machines with ranks. ``ready_names``: the invited machines that have ranks, or could take some.
    ``is_starting``: True while the others wait for a moved rank."""

    names: frozenset[str]
    ready_names: Collection[str]
    is_starting: bool = False


@dataclass(frozen=True)
class MoveChange:
    """``reason``: a line for the user. ``tuning``: the period and codec to return to, if any."""

    reason: str
    tuning: Tuning | None = None
    wait_reasons: Mapping[str, str] = field(default_factory=dict)  # as in ``TuningChange``


class _Baseline(NamedTuple):
    time_s: float
    speed: Speed


class _BaselinePause(NamedTuple):
    """The machines that are paused while the run measures its speed without them, and its speed with them."""

    names: list[str]
    speed: Speed


class StepClock:
    """The run's recent time for a step. The slowest interval is left out, since it may have had an evaluation."""

    def __init__(self) -> None:
        self._records = deque[tuple[int, float, Tuning]]()

    def add(self, step: int, time_s: float, tuning: Tuning) -> None:
        records = self._records
        if not records or (step > records[-1][0] and time_s >= records[-1][1] + _MIN_INTERVAL_S):
            records.append((step, time_s, tuning))
        while len(records) > _MIN_INTERVALS + 1 and records[1][1] <= time_s - SPEED_WINDOW_S:
            records.popleft()

    def clear(self) -> None:
        self._records.clear()

    @property
    def step_s(self) -> float | None:
        """None until the machines' own step times, which span STEP_WINDOW_S, are from the same ranks."""
        records = self._records
        if len(records) <= _MIN_INTERVALS or records[-1][1] - records[0][1] < STEP_WINDOW_S:
            return None
        intervals = sorted((end[1] - start[1], end[0] - start[0]) for start, end in pairwise(records))[:-1]
        return sum(seconds for seconds, _ in intervals) / sum(steps for _, steps in intervals)

    def has_only(self, tuning: Tuning) -> bool:
        return all(record[2] == tuning for record in self._records)


def is_move_worthwhile(
    before: Speed, now: Speed, run: RunMeasurement, limits: TuningLimits, *, best_progress: float, is_settled: bool
) -> bool | None:
    """Compares steps a second, weighted by what a step is worth with its period and codec. Returns None while another
    period or codec could still make the move pay. ``best_progress``: that figure as it is predicted for the best
    tuning. ``is_settled``: all measured steps had ``now.tuning``."""
    if _is_as_fast(before, now, limits):
        return True
    if best_progress < MIN_SPEED_RATIO * _progress_per_s(before, limits):
        return False
    change = choose_tuning(run, limits, now.tuning)
    return False if is_settled and (change is None or change.kind in CHANGES_BACK) else None


def _is_as_fast(before: Speed, now: Speed, limits: TuningLimits) -> bool:
    return _progress_per_s(now, limits) >= MIN_SPEED_RATIO * _progress_per_s(before, limits)


def _progress_per_s(speed: Speed, limits: TuningLimits) -> float:
    return tuning_quality(limits, speed.tuning) / speed.step_s


class MovePolicy:
    """Follows one run. Call ``update`` often, and carry out each change that it returns. Only ``admitted_names`` may
    get ranks."""

    def __init__(self, names: frozenset[str], now_s: float, *, has_fixed_ranks: bool = True) -> None:
        self._has_fixed_ranks = has_fixed_ranks
        self._is_balanced = False
        self._clock = StepClock()
        self._names = names
        self._starting_names = set(names)  # they have no baseline
        self._pause: _BaselinePause | None = None
        self._baseline_by_name = dict[str, _Baseline]()
        self._retry_time_s_by_name = dict[str, float]()
        self._num_waits_by_name = Counter[str]()
        self._begin_s = now_s
        self._first_start_s = math.inf  # how long the run took to its first average
        self._move_time_s = now_s
        self._paying_since_s = math.inf  # since the last move
        self._failing_since_s = math.inf

    @property
    def admitted_names(self) -> set[str]:
        return {*self._starting_names, *self._baseline_by_name}

    def add_average(self, step: int, time_s: float, tuning: Tuning, now_s: float) -> None:
        """``time_s``: when the average was complete, by any one clock."""
        self._first_start_s = min(self._first_start_s, now_s - self._begin_s)
        self._clock.add(step, time_s, tuning)

    def update(
        self, ranks: RankLocations, run: RunMeasurement, limits: TuningLimits, tuning: Tuning, now_s: float
    ) -> MoveChange | None:
        self._follow_moves(ranks, now_s)
        if run.is_balanced != self._is_balanced:
            self._is_balanced = run.is_balanced
            self._clock.clear()
            self._failing_since_s = math.inf
        speed = Speed(step_s, tuning) if (step_s := self._clock.step_s) else None
        if self._pause is not None:
            return None if speed is None else self._end_pause(self._pause, speed, limits, now_s)
        if speed is not None and self._clock.has_only(tuning) and self._needs_baseline(run, limits, now_s):
            return self._begin_pause(speed, run)
        baseline = max((self._baseline_by_name[name] for name in ranks.names & {*self._baseline_by_name}), default=None)
        if baseline is not None:
            names = sorted(name for name in ranks.names if self._baseline_by_name.get(name) == baseline)
            if ranks.is_starting and (change := self._check_start(names, baseline, limits, now_s)):
                return change
            if speed is not None and (change := self._check_speed(names, baseline, speed, run, limits, now_s)):
                return change
        is_steady = speed is not None and (baseline is None or self._paying_since_s < self._failing_since_s)
        if speed is not None and is_steady and self._clock.has_only(tuning):
            baseline = _Baseline(now_s, speed)
        elif self._paying_since_s <= now_s:
            baseline = None  # only machines that are still on trial share their baseline with a later one
        return None if baseline is None else self._admit(ranks.ready_names, baseline, now_s)

    def _needs_baseline(self, run: RunMeasurement, limits: TuningLimits, now_s: float) -> bool:
        names = {machine.name for machine in run.machines}
        if self._has_fixed_ranks or not run.is_divided or len(names) < 2 or not names <= self._starting_names:
            return False
        first = run.machines[0]
        may_wait = run.may_wait and len(first.ranks) >= limits.min_workers
        is_settled = now_s >= self._begin_s + self._first_start_s + BASELINE_DELAY_S
        is_repaid = run.remaining_s > RETRY_COST_FACTOR * (self._first_start_s + STEP_WINDOW_S)
        return may_wait and is_settled and is_repaid and (first.step_s or math.inf) < SHORT_STEP_S

    def _begin_pause(self, speed: Speed, run: RunMeasurement) -> MoveChange:
        self._pause = _BaselinePause(sorted(machine.name for machine in run.machines[1:]), speed)
        self._starting_names -= {*self._pause.names}
        self._clock.clear()
        return _describe_pauses(dict.fromkeys(self._pause.names, "the run briefly measures its speed without it"))

    def _end_pause(self, pause: _BaselinePause, alone: Speed, limits: TuningLimits, now_s: float) -> MoveChange:
        self._pause = None
        # A single machine averages with no other, so its period and codec cost no accuracy.
        baseline = _Baseline(now_s, Speed(alone.step_s, Tuning(0, limits.codec)))
        self._baseline_by_name |= dict.fromkeys(pause.names, baseline)
        comparison = self._compare_speeds(baseline.speed, pause.speed, limits)
        if _is_as_fast(baseline.speed, pause.speed, limits):
            reason = "; ".join(f"{name} trains again: {comparison}" for name in pause.names)
            return MoveChange(reason, None, dict.fromkeys(pause.names, ""))
        cost_s = self._first_start_s + STEP_WINDOW_S + SPEED_WINDOW_S
        return replace(self._let_wait(dict.fromkeys(pause.names, comparison), baseline, cost_s, now_s), tuning=None)

    def _follow_moves(self, ranks: RankLocations, now_s: float) -> None:
        for name in self._starting_names - ranks.names - {*ranks.ready_names}:
            self._starting_names.remove(name)
            self._starting_names |= self._baseline_by_name.keys()  # their baselines include the machine that has gone
            self._baseline_by_name.clear()
        for name in self._baseline_by_name.keys() - ranks.names - {*ranks.ready_names}:
            self._drop_baseline(name)
        if ranks.names != self._names:
            self._names = ranks.names
            self._move_time_s = now_s
            self._clock.clear()
            self._paying_since_s = math.inf
            self._failing_since_s = math.inf
        if ranks.is_starting:
            self._clock.clear()
        else:
            self._move_time_s = now_s

    def _drop_baseline(self, name: str) -> None:
        """Later machines get this baseline, since theirs were measured with this machine."""
        dropped = self._baseline_by_name.pop(name)
        if name in self._names:
            self._baseline_by_name = {other: min(each, dropped) for other, each in self._baseline_by_name.items()}

    def _admit(self, ready_names: Collection[str], baseline: _Baseline, now_s: float) -> MoveChange | None:
        due = [name for name in ready_names if self._retry_time_s_by_name.get(name, now_s) <= now_s]
        new = sorted({*due} - self.admitted_names - self._names)
        self._baseline_by_name |= dict.fromkeys(new, baseline)
        retried = [name for name in new if self._retry_time_s_by_name.pop(name, None) is not None]
        reason = "; ".join(f"{name} is tried again: it may be faster by now" for name in retried)
        return MoveChange(reason, None, dict.fromkeys(retried, "")) if retried else None

    def _check_start(
        self, names: list[str], baseline: _Baseline, limits: TuningLimits, now_s: float
    ) -> MoveChange | None:
        """Each failure doubles the patience, so that a long run can still use a machine with a long start."""
        period_s = baseline.speed.step_s * (limits.pace.local_steps << baseline.speed.tuning.doublings)
        patience_s = START_PATIENCE_S * 2 ** max(self._num_waits_by_name[name] for name in names)
        waited_s = now_s - self._move_time_s
        if waited_s < patience_s + self._first_start_s + _START_PERIODS * period_s:
            return None
        reason = f"the run has waited {waited_s:.0f} s for the ranks that have moved"
        return self._let_wait(dict.fromkeys(names, reason), baseline, waited_s, now_s)

    def _check_speed(
        self, names: list[str], baseline: _Baseline, now: Speed, run: RunMeasurement, limits: TuningLimits, now_s: float
    ) -> MoveChange | None:
        before = baseline.speed
        best_progress = math.inf
        if self._has_fixed_ranks and run.machines:
            best_progress = predict_best_progress(run, limits, now.tuning) / sum(
                len(each.ranks) for each in run.machines
            )
        is_settled = self._clock.has_only(now.tuning)
        verdict = is_move_worthwhile(before, now, run, limits, best_progress=best_progress, is_settled=is_settled)
        self._paying_since_s = min(self._paying_since_s, now_s) if verdict else self._paying_since_s
        self._failing_since_s = min(self._failing_since_s, now_s) if verdict is False else math.inf
        has_paid = self._paying_since_s + RELAX_S <= self._failing_since_s
        # With run.wrap, the first measurement includes the regrouping.
        confirm_s = RELAX_S if has_paid else CONFIRM_S if self._has_fixed_ranks else SPEED_WINDOW_S
        if now_s < self._failing_since_s + confirm_s:
            return None
        machines = [machine for machine in run.machines if machine.name in names]
        slow = [each for each in machines if MIN_SPEED_RATIO * (each.step_s or 0.0) > before.step_s]
        text = self._compare_speeds(before, now, limits)
        if slow and self._has_fixed_ranks:
            steps = {each.name: format_seconds(each.step_s or 0.0) for each in slow}
            reasons = {name: f"{text} (it computes a step in {step})" for name, step in steps.items()}
        else:
            links = {each.name: f" (it {link})" for each in machines if (link := describe_link(each))}
            reasons = {name: text + links.get(name, "") for name in names}
        return self._let_wait(reasons, baseline, self._first_start_s + STEP_WINDOW_S + CONFIRM_S, now_s)

    def _compare_speeds(self, before: Speed, now: Speed, limits: TuningLimits) -> str:
        if self._has_fixed_ranks:
            text = (
                f"a step of the run took {format_seconds(before.step_s)} without it, and {format_seconds(now.step_s)}"
            )
        else:
            text = f"the run trained on {1 / before.step_s:,.1f} samples a second without it, and {1 / now.step_s:,.1f}"
        if now.tuning.doublings <= before.tuning.doublings:
            return f"{text} with it"
        period = limits.pace.local_steps << now.tuning.doublings
        return f"{text} with it, and the links allow an averaging round only every {period} steps"

    def _let_wait(self, reasons: dict[str, str], baseline: _Baseline, cost_s: float, now_s: float) -> MoveChange:
        for name in reasons:
            delay_s = RETRY_COST_FACTOR * (cost_s + self._first_start_s) * 2 ** self._num_waits_by_name[name]
            self._num_waits_by_name[name] += 1
            self._retry_time_s_by_name[name] = now_s + delay_s
            self._drop_baseline(name)
            reasons[name] += f"; it is tried again in {math.ceil(delay_s / 60)} min"
        self._clock.clear()
        return _describe_pauses(reasons, baseline.speed.tuning)


def _describe_pauses(reasons: Mapping[str, str], tuning: Tuning | None = None) -> MoveChange:
    return MoveChange("; ".join(f"{name} is paused: {reason}" for name, reason in reasons.items()), tuning, reasons)
