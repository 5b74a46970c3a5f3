"""Claims about what ``--auto`` chooses while a run trains. The job has 91 MB, steps of 3 s and links of 100 Mbit/s."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from paceline.events import MachineStatus
from paceline.paces import Overlap, Sync
from paceline.protocol.hosts.run_tuning import (
    RunMeasurement,
    Tuning,
    TuningChange,
    TuningLimits,
    choose_tuning,
    is_sync_cheap,
)
from paceline.protocol.hosts.tuning_policy import TuningPolicy, repays_restart

MBIT = 125_000
LIMITS = TuningLimits(pace=Overlap(4, 1), may_double=True, may_change_codec=True, min_workers=1)
START = Tuning(0, "int8")
HOUR_S = 3600


def cluster(
    steps_s: tuple[float | None, ...] = (3, 3, 3, 3), megabits: tuple[float, ...] = (95,) * 4, **fields: object
) -> RunMeasurement:
    machines = [
        MachineStatus(
            name=name,
            ranks=(rank,),
            state="computes",
            step_s=step_s,
            send_bytes_per_s=speed * MBIT,
            receive_bytes_per_s=speed * MBIT,
        )
        for rank, (name, step_s, speed) in enumerate(zip("abcdefgh", steps_s, megabits, strict=False))
    ]
    return RunMeasurement(**{"machines": machines, "size_bytes": 91_000_000} | fields)


def resizable(steps_s: tuple[float, ...], *, fixed_fraction: float = 0.25, is_balanced: bool = False) -> RunMeasurement:
    ranges_s = {name: (fixed_fraction * step_s, step_s) for name, step_s in zip("abcd", steps_s, strict=False)}
    return cluster(steps_s, step_ranges_s=ranges_s, is_balanced=is_balanced)


def follow(measure: Callable[[int], RunMeasurement], seconds: int) -> list[tuple[int, TuningChange]]:
    policy = TuningPolicy(LIMITS, START.codec)
    return [(now_s, change) for now_s in range(0, seconds, 5) if (change := policy.update(measure(now_s), now_s))]


def test_equal_machines_stay_as_they_are() -> None:
    assert choose_tuning(cluster(), LIMITS, START) is None
    assert choose_tuning(cluster(megabits=(95, 32, 32, 32), has_hub=True), LIMITS, START) is None


def test_fast_links_get_no_codec_once_all_machines_have_trained() -> None:
    assert choose_tuning(cluster(megabits=(950,) * 4), LIMITS, START).tuning == Tuning(0, "none")
    assert choose_tuning(cluster((3, 3, 3, None), (950,) * 4), LIMITS, START) is None


def test_slow_link_gets_longer_period_and_stronger_codec_and_both_return() -> None:
    (slow_s, slow), (back_s, back) = follow(
        lambda now_s: cluster(megabits=(95, 95, 95, 9.5 if now_s < 100 else 95)), 200
    )
    assert (slow_s, slow.tuning, back_s, back.tuning) == (5, Tuning(1, "int4"), 130, START)
    assert slow.reason == (
        "averages every 8 steps with int4: an averaging round takes 30.6 s with int8 (d has 9.5 Mbit/s), and a step "
        "3.0 s"
    )


@pytest.mark.parametrize(
    ("run", "waiting", "why"),
    [
        (
            cluster(steps_s=(3, 3, 9, 3)),
            "c",
            "it computes a step in 9.0 s instead of 3.0 s, and the run is 2.2× faster",
        ),
        (cluster(steps_s=(3, 9, 9, 3)), "bc", "it computes"),
        (cluster(megabits=(95, 95, 95, 1)), "d", "it sends at 1 Mbit/s and receives at 1 Mbit/s"),
        (cluster((3, 3, 3, None), (95, 95, 95, 0.2)), "d", "it sends"),
    ],
)
def test_machine_that_slows_the_run_waits(run: RunMeasurement, waiting: str, why: str) -> None:
    change = choose_tuning(run, LIMITS, START)
    assert ("".join(change.wait_reasons), change.tuning) == (waiting, START)
    assert change.wait_reasons[waiting[0]].startswith(why)


@pytest.mark.parametrize(
    ("run", "limits"),
    [
        (cluster(steps_s=(3, 3, 3.7, 3)), LIMITS),
        (cluster(steps_s=(9, 3, 3, 3)), LIMITS),
        (cluster(steps_s=(3, 3, 9, 3)), replace(LIMITS, min_workers=4)),
        (resizable((3, 3, 9, 3), is_balanced=True), LIMITS),
        (cluster(steps_s=(3, 3, 9, 3), may_wait=False), LIMITS),
        (cluster((3, None, None, None), (95, 12, 12, 12)), LIMITS),
        (cluster((None,) * 4), LIMITS),
    ],
    ids=["still_helps", "first_machine", "min_workers", "balance", "has_state", "downloading", "starting"],
)
def test_machine_stays(run: RunMeasurement, limits: TuningLimits) -> None:
    change = choose_tuning(run, limits, START)
    assert change is None or not change.wait_reasons


def test_at_sync_only_machines_change() -> None:
    limits = TuningLimits(pace=Sync(), min_workers=1)
    change = choose_tuning(cluster(megabits=(95, 95, 95, 2), size_bytes=4_000_000), limits, START)
    assert ([*change.wait_reasons], change.tuning) == (["d"], START)


def test_sync_is_cheap_only_for_small_exchanges() -> None:
    assert [is_sync_cheap(cluster(size_bytes=size)) for size in (600_000, 91_000_000)] == [True, False]


@pytest.mark.slow
def test_machine_that_stays_slow_is_tried_ever_more_rarely() -> None:
    changes = follow(lambda now_s: cluster(steps_s=(3, 3, 9, 3)), 2 * HOUR_S)
    tries_s = [now_s for now_s, change in changes if change.wait_reasons == {"c": ""}]
    assert tries_s == [805, 2415, 5625]


def test_waiting_machine_is_tried_when_the_others_become_as_slow() -> None:
    _, (now_s, retry) = follow(lambda now_s: cluster(steps_s=(3, 3, 9, 3) if now_s < 200 else (9,) * 4), 220)
    assert (now_s, retry.reason) == (200, "c is tried again: the other machines have changed")


@pytest.mark.parametrize("seed", range(12))
def test_noise_causes_no_swinging(seed: int) -> None:
    """The noise of each measurement lasts for several seconds, as in a window of recent steps."""
    draw = random.Random(seed)
    steps_s = [draw.choice((3, 3, 3.5, 4)) for _ in range(4)]
    megabits = [10 ** draw.uniform(0.7, 2.7) for _ in range(4)]
    noisy = [
        cluster(
            tuple(each * draw.uniform(0.95, 1.05) for each in steps_s),
            tuple(each * draw.uniform(0.85, 1.15) for each in megabits),
        )
        for _ in range(75)
    ]
    changes = [change for _, change in follow(lambda now_s: noisy[now_s // 8], 600) if not change.wait_reasons]
    tunings = [START, *(change.tuning for change in changes)]
    assert len(set(tunings)) == len(tunings) <= 4


def test_link_that_flaps_is_followed_ever_more_rarely() -> None:
    changes = follow(lambda now_s: cluster(megabits=(95, 95, 95, 95 if now_s // 100 % 2 else 9.5)), 1200)
    assert [change.kind for _, change in changes] == ["faster", "milder", "faster", "milder", "faster"]


@pytest.mark.parametrize("seed", range(20))
def test_explicit_options_never_change(seed: int) -> None:
    draw = random.Random(seed)
    run = cluster(tuple(draw.uniform(1, 9) for _ in range(4)), tuple(10 ** draw.uniform(0, 3) for _ in range(4)))
    given_codec = choose_tuning(run, replace(LIMITS, may_change_codec=False), Tuning(0, "bf16"))
    given_pace = choose_tuning(run, TuningLimits(pace=Overlap(4, 1), may_change_codec=True), START)
    assert given_codec is None or given_codec.tuning.codec == "bf16"
    assert given_pace is None or not (given_pace.tuning.doublings or given_pace.wait_reasons)


@pytest.mark.parametrize(
    ("run", "kind"),
    [
        (resizable((3, 6)), "balance"),
        (resizable((9, 3)), "balance"),
        (resizable((3, 3, 6, 3)), "balance"),
        (resizable((3, 3.5, 3, 3)), None),
        (resizable((3, 3, 9, 3)), "without ['c']"),
        (resizable((3, 60), is_balanced=True), "without ['b']"),
        (resizable((3, 9), fixed_fraction=0.9, is_balanced=True), "without ['b']"),
    ],
)
def test_slower_machine_gets_smaller_batches_if_that_beats_waiting(run: RunMeasurement, kind: str | None) -> None:
    change = choose_tuning(run, LIMITS, START)
    assert (change and change.kind) == kind


@pytest.mark.parametrize("megabits", [(95, 60, 33, 2), (7.5, 7.5, 95, 95)])
def test_download_that_other_downloads_crowd_out_changes_nothing(megabits: tuple[float, ...]) -> None:
    assert choose_tuning(cluster((3, None, None, None), megabits, has_hub=True), LIMITS, START) is None


@pytest.mark.parametrize(
    ("trained_s", "eta_s", "is_epoch_eta", "expected"),
    [
        (30, 300, False, True),
        (3000, 290, False, False),  # the run is nearly over
        (30, 300, True, True),  # this epoch alone is long enough
        (30, 10, True, False),
        (300, 10, True, True),
        (290, None, False, False),
        (300, None, False, True),
    ],
)
def test_restart_for_sync_needs_long_remainder(trained_s, eta_s, is_epoch_eta, expected):
    assert repays_restart(start_s=20, trained_s=trained_s, eta_s=eta_s, is_epoch_eta=is_epoch_eta) == expected
