"""Claims about when ``--auto`` moves the ranks of a script for torchrun, in a simulated run with noisy measurements."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

import pytest

from paceline.events import MachineStatus
from paceline.paces import Overlap
from paceline.protocol.batch_split import BatchSplit
from paceline.protocol.hosts.move_policy import START_PATIENCE_S, MovePolicy, RankLocations
from paceline.protocol.hosts.pace_choice import SIZE_RATIO_BY_CODEC
from paceline.protocol.hosts.run_tuning import RunMeasurement, Tuning, TuningLimits
from paceline.protocol.hosts.tuning_policy import TuningPolicy

LIMITS = TuningLimits(pace=Overlap(4, 1), codec="int8", may_double=True, may_change_codec=True, may_move_back=True)
SIZE_BYTES = 20_000_000
BATCH_S = 0.1  # on the first machine, whose ranks take turns
NUM_RANKS = 3
FIRST_STEP_S = NUM_RANKS * BATCH_S


@dataclass(frozen=True)
class Guest:
    """``collective_s``: what the script's own collectives add to a step. No prediction knows of it."""

    megabits: float = 1000
    batch_s: float = BATCH_S
    collective_s: float = 0.0
    start_s: float = 5.0


class SimulatedRun:
    """Each admitted guest takes one rank, while there are any."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.guests = dict[str, Guest]()
        self.policy = MovePolicy(frozenset(["first"]), 0.0)
        self.tuner = TuningPolicy(LIMITS)
        self.active = list[str]()
        self.lines = list[str]()
        self.now_s = 0.0
        self._step = 0
        self._start_end_s = 5.0
        self._period_end_s = 5.0
        self._period = 4

    @property
    def step_s(self) -> float:
        guests = [self.guests[name] for name in self.active]
        compute_s = max([BATCH_S * (NUM_RANKS - len(guests)), *(guest.batch_s for guest in guests)])
        size_bytes = SIZE_BYTES * SIZE_RATIO_BY_CODEC[self.tuner.tuning.codec] * 2 * len(guests) / (len(guests) + 1)
        transfer_s = max((size_bytes / (guest.megabits * 125_000) for guest in guests), default=0.0)
        period = 4 << self.tuner.tuning.doublings
        wait_s = max(transfer_s - (period - 1) * compute_s, 0.0) / period
        return compute_s + wait_s + sum(guest.collective_s for guest in guests)

    def advance(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            self._move_ranks()
            while self._period_end_s <= self.now_s:
                self._step += self._period
                self.policy.add_average(self._step, self._period_end_s, self.tuner.tuning, self.now_s)
                self._period = 4 << self.tuner.tuning.doublings
                self._period_end_s += self._period * self.step_s * self.random.uniform(0.97, 1.03)
            is_starting = self.now_s < self._start_end_s
            run = self._measure()
            if self.active and not is_starting:
                self.tuner.update(run, self.now_s)
            names = frozenset(["first", *self.active])
            ranks = RankLocations(names=names, ready_names=self.guests, is_starting=is_starting)
            if change := self.policy.update(ranks, run, LIMITS, self.tuner.tuning, self.now_s):
                self.tuner.tuning = change.tuning or self.tuner.tuning
                self.lines.append(change.reason)

    def pause(self, seconds: float) -> None:
        self._period_end_s += seconds

    def _move_ranks(self) -> None:
        admitted = [name for name in self.guests if name in self.policy.admitted_names][: NUM_RANKS - 1]
        if admitted != self.active:
            start_s = max((self.guests[name].start_s for name in admitted if name not in self.active), default=5.0)
            self.active = admitted
            self._start_end_s = self._period_end_s = self.now_s + start_s

    def _measure(self) -> RunMeasurement:
        num_first = NUM_RANKS - len(self.active)
        rows = [("first", num_first, BATCH_S * num_first, 1000.0)]
        rows += [(name, 1, self.guests[name].batch_s, self.guests[name].megabits) for name in self.active]
        machines = [
            MachineStatus(
                name=name,
                ranks=(0,) * count,
                state="computes",
                step_s=step_s * self.random.uniform(0.98, 1.02),
                send_bytes_per_s=125_000 * megabits * self.random.uniform(0.9, 1.1),
            )
            for name, count, step_s, megabits in rows
        ]
        return RunMeasurement(machines=machines, size_bytes=SIZE_BYTES, batch_split=BatchSplit.SIZED_BY_SCRIPT)


def start_with(seed: int = 0, **guests: Guest) -> SimulatedRun:
    run = SimulatedRun(seed)
    run.advance(30)
    run.guests |= guests
    return run


@pytest.mark.parametrize("seed", range(12))
def test_run_has_former_speed_minute_after_any_join(seed: int) -> None:
    draw = random.Random(seed).choice
    guest = Guest(draw([10, 30, 100, 1000]), draw([0.05, 0.1, 0.25, 0.35, 0.6]), draw([0, 0, 0.05, 0.3]))
    run = start_with(seed, laptop=guest)
    run.advance(60)
    for _ in range(12):
        assert FIRST_STEP_S / run.step_s >= 0.95, (guest, run.lines)
        run.advance(10)


@pytest.mark.parametrize("seed", range(3))
def test_machine_that_pays_keeps_rank_through_evaluations(seed: int) -> None:
    run = start_with(seed, laptop=Guest(megabits=60))
    for _ in range(6):
        run.advance(50)
        run.pause(15)
    assert (run.active, run.lines) == (["laptop"], [])
    assert run.step_s < 0.8 * FIRST_STEP_S


def test_no_rank_moves_before_speed_is_measured() -> None:
    run = SimulatedRun(0)
    run.guests["laptop"] = Guest()
    run.advance(11)
    assert run.active == []
    run.advance(7)
    assert run.active == ["laptop"]


@pytest.mark.slow
def test_slow_link_returns_rank_and_period_and_is_tried_ever_more_rarely() -> None:
    run = start_with(laptop=Guest(megabits=2))
    run.advance(90)
    assert (run.active, run.tuner.tuning) == ([], Tuning(0, "int8"))
    assert run.lines[0].startswith("laptop is paused: a step of the run took 30")
    run.advance(1500)
    assert [line.rpartition("; ")[2] for line in run.lines] == [
        "it is tried again in 8 min",
        "laptop is tried again: it may be faster by now",
        "it is tried again in 16 min",
        "laptop is tried again: it may be faster by now",
        "it is tried again in 31 min",
    ]


def test_only_slow_machine_of_two_waits() -> None:
    run = start_with(fast=Guest(), slow=Guest(batch_s=0.5))
    run.advance(120)
    (line,) = run.lines
    assert run.active == ["fast"]
    assert line.startswith("slow is paused: ")
    assert "(it computes a step in " in line


def test_later_machine_must_beat_run_with_earlier_one() -> None:
    run = start_with(fast=Guest())
    run.advance(60)
    run.guests["late"] = Guest(batch_s=0.25)
    run.advance(120)
    assert (run.active, len(run.lines)) == (["fast"], 1)


def test_machine_is_not_blamed_for_departure_of_earlier_one() -> None:
    run = start_with(fast=Guest())
    run.advance(60)
    run.guests["late"] = Guest(batch_s=0.15, collective_s=0.03)
    run.advance(60)
    run.active.remove("fast")
    del run.guests["fast"]
    run.advance(120)
    assert (run.active, run.lines) == (["late"], [])


def test_machine_that_becomes_slow_waits() -> None:
    run = start_with(laptop=Guest())
    run.advance(100)
    run.guests["laptop"] = replace(run.guests["laptop"], batch_s=0.6)
    run.advance(60)
    assert run.active == []


@pytest.mark.slow
@pytest.mark.parametrize(("start_s", "expected"), [(START_PATIENCE_S, ["laptop"]), (2 * START_PATIENCE_S, [])])
def test_long_start_returns_rank_but_second_try_waits_longer(start_s: float, expected: list[str]) -> None:
    run = start_with(laptop=Guest(start_s=start_s))
    run.advance(60)
    assert run.active == expected
    run.advance(1400)
    assert run.active == ["laptop"]


@pytest.mark.parametrize(("samples_per_s", "num_waits"), [(70, 1), (100, 0), (180, 0)])
def test_machine_of_wrapped_script_waits_if_measured_speed_falls(samples_per_s: int, num_waits: int) -> None:
    """The steps and the link would let the machine double the speed."""
    policy = MovePolicy(frozenset(["first"]), 0.0, has_fixed_ranks=False)
    tuning = Tuning(0, "int8")
    fields = {"ranks": (0,), "state": "computes", "step_s": 0.1, "send_bytes_per_s": 1e9}
    run = RunMeasurement(machines=[MachineStatus(name=name, **fields) for name in ("first", "laptop")], size_bytes=1000)
    num_samples = 0
    lines = []
    for now_s in range(90):
        has_joined = now_s >= 30 and not lines
        num_samples += samples_per_s if has_joined else 100
        policy.add_average(num_samples, now_s, tuning, now_s)
        ranks = RankLocations(names=frozenset(["first", "laptop"][: 1 + has_joined]), ready_names=["laptop"])
        if change := policy.update(ranks, run, LIMITS, tuning, now_s):
            lines.append(change.reason.partition(" (")[0])
    assert (
        lines
        == ["laptop is paused: the run trained on 100.0 samples a second without it, and 70.0 with it"] * num_waits
    )


def follow_pair(samples_per_s: int, *, limits: TuningLimits, step_s: float = 0.05, **fields) -> list[str]:
    """Returns the lines of a run that begins on two machines. The first one alone trains on 100 samples a second."""
    names = ["first", "laptop"]
    policy = MovePolicy(frozenset(names), 0.0, has_fixed_ranks=False)
    tuning = Tuning(0, "int8")
    fields = {"size_bytes": 1000, "batch_split": BatchSplit.DIVIDED, "remaining_s": 3600} | fields
    active = names
    num_samples = 0
    lines = []
    for now_s in range(300):
        num_samples += samples_per_s if "laptop" in active else 100
        policy.add_average(num_samples, now_s, tuning, now_s)
        machines = [MachineStatus(name=name, ranks=(0,), state="computes", step_s=step_s) for name in active]
        ranks = RankLocations(names=frozenset(active), ready_names=["laptop"])
        if change := policy.update(ranks, RunMeasurement(machines=machines, **fields), limits, tuning, now_s):
            active = names[:1] if change.wait_reasons["laptop"] else names
            lines.append(change.reason.partition(";")[0])
    return lines


@pytest.mark.parametrize(("samples_per_s", "outcome"), [(80, "is paused"), (150, "trains again")])
def test_machine_that_divides_short_steps_from_start_is_measured_once(samples_per_s: int, outcome: str) -> None:
    assert follow_pair(samples_per_s, limits=replace(LIMITS, min_workers=1)) == [
        "laptop is paused: the run briefly measures its speed without it",
        f"laptop {outcome}: the run trained on 100.0 samples a second without it, and {samples_per_s}.0 with it",
    ]


@pytest.mark.parametrize(
    "case",
    [
        {"step_s": 1.0},
        {"remaining_s": 100},
        {"batch_split": BatchSplit.PER_WORKER},
        {"may_wait": False},
        {"limits": replace(LIMITS, min_workers=2)},
    ],
    ids=lambda case: next(iter(case)),
)
def test_machine_is_not_paused_for_needless_or_forbidden_baseline(case: dict) -> None:
    assert follow_pair(80, **{"limits": replace(LIMITS, min_workers=1)} | case) == []
