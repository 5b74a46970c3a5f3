"""Claims about what ``--auto`` chooses while a run trains. The job has 91 MB, steps of 3 s and links of 100 Mbit/s."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace

import msgspec
import pytest

from paceline.events import GradientTraffic, MachineStatus
from paceline.paces import Overlap, Sync
from paceline.protocol.batch_split import BatchSplit
from paceline.protocol.hosts.pace_choice import divided_step_s
from paceline.protocol.hosts.run_tuning import (
    RunMeasurement,
    Tuning,
    TuningChange,
    TuningLimits,
    choose_tuning,
    with_pace,
    with_whole_batches,
)
from paceline.protocol.hosts.tuning_policy import TuningPolicy

MBIT = 125_000
LIMITS = TuningLimits(pace=Overlap(4, 1), codec="int8", may_double=True, may_change_codec=True, min_workers=1)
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
            network=0.5,
            send_bytes_per_s=speed * MBIT,
            receive_bytes_per_s=speed * MBIT,
        )
        for rank, (name, step_s, speed) in enumerate(zip("abcdefgh", steps_s, megabits, strict=False))
    ]
    return RunMeasurement(
        **{"machines": machines, "size_bytes": 91_000_000, "batch_split": BatchSplit.SIZED_BY_SCRIPT} | fields
    )


def resizable(steps_s: tuple[float, ...], *, fixed_fraction: float = 0.25, is_balanced: bool = False) -> RunMeasurement:
    ranges_s = {name: (fixed_fraction * step_s, step_s) for name, step_s in zip("abcd", steps_s, strict=False)}
    return cluster(steps_s, step_ranges_s=ranges_s, is_balanced=is_balanced)


def follow(measure: Callable[[int], RunMeasurement], seconds: int) -> list[tuple[int, TuningChange]]:
    policy = TuningPolicy(LIMITS)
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
            "it computes a step in 9.0 s instead of 3.0 s, and the run is 2.3× faster",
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


# --- sync or local steps ---

AT_SYNC = replace(LIMITS, pace=Sync(), codec="int4", may_change_pace=True)
MINILM = GradientTraffic(45_000_000)  # without its embedding's unused rows
LORA = {"size_bytes": 1_200_000, "gradient": GradientTraffic(1_200_000)}
TINY = {"size_bytes": 100_000, "gradient": GradientTraffic(100_000)}


def divided(megabits: float, steps_s: tuple[float | None, ...] = (0.75, 0.75), **fields: object) -> RunMeasurement:
    fields = {"gradient": MINILM, "batch_split": BatchSplit.DIVIDED, "start_s": 10} | fields
    return cluster(steps_s, (megabits,) * len(steps_s), **fields)


def settle(run: RunMeasurement, limits: TuningLimits = AT_SYNC) -> list[str]:
    """Returns the changes of ten minutes, with the restarts that they need."""
    policy = TuningPolicy(limits)
    changes = []
    for now_s in range(0, 600, 10):
        if (change := policy.update(run, now_s)) is None:
            continue
        if change.pace is not None:
            policy.restart(with_pace(policy.limits, change.pace), change.tuning)
        changes.append(change.kind if change.kind != "milder" and not change.pace else change.reason.partition(":")[0])
        if change.wait_reasons:
            break
    return changes


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        pytest.param(divided(950), [], id="gigabit"),
        pytest.param(divided(950, (0.75,) * 4), [], id="four_machines"),
        pytest.param(divided(95, **LORA), ["averages at every step with int8"], id="lora"),
        pytest.param(divided(950, **LORA), ["averages at every step without a codec"], id="lora_gigabit"),
        pytest.param(divided(95, (1.7, 1.7)), [], id="backward_hides_used_rows"),
        pytest.param(
            divided(95, (1.7, 1.7), gradient=GradientTraffic(91_000_000)),
            ["averages every 4 steps with int8"],
            id="tied_table",
        ),
        pytest.param(
            divided(95, (1.7, 1.7), gradient=GradientTraffic(45_000_000, early_fraction=0)),
            ["averages every 4 steps with int8"],
            id="gpu",
        ),
        pytest.param(divided(95, batch_split=BatchSplit.PER_WORKER), [], id="whole_batches_hide_more"),
        pytest.param(divided(95), ["averages every 4 steps with int4"], id="slow_link"),
        pytest.param(divided(95, (0.75, None)), ["averages every 4 steps with int4"], id="before_first_step"),
        pytest.param(divided(950, (0.75, 0.75, None), has_hub=True), [], id="third_machine_downloads"),
        pytest.param(divided(95, remaining_s=20), [], id="nearly_over"),
        pytest.param(divided(2), ["without ['b']"], id="hopeless_link"),
        pytest.param(
            divided(95, gradient=GradientTraffic(1_000, 500_000)),
            ["averages at every step without a codec"],
            id="sparse",
        ),
        pytest.param(divided(95, (0.001, 0.001), **TINY), ["without ['b']"], id="tiny"),
        pytest.param(divided(500, other_arithmetic_hosts="b"), ["averages every 4 steps with int8"], id="star"),
        pytest.param(divided(950, other_arithmetic_hosts="b", **LORA), [], id="star_keeps_its_codec"),
    ],
)
def test_run_leaves_sync_only_for_clear_gain_and_does_not_swing(run: RunMeasurement, expected: list[str]) -> None:
    assert settle(run) == expected


@pytest.mark.parametrize(
    ("run", "starts_over"),
    [
        pytest.param(divided(90, (0.97, 0.97)), True, id="whole_backward_hides_gradient"),
        pytest.param(divided(90, (0.55, 0.55), batch_split=BatchSplit.SIZED_BY_SCRIPT), True, id="slices_of_library"),
        pytest.param(divided(950, (0.97, 0.97)), False, id="gigabit"),
        pytest.param(divided(40, (0.97, 0.97)), False, id="slower_link"),
        pytest.param(divided(90, (0.97, 0.97), remaining_s=20), False, id="nearly_over"),
        pytest.param(divided(950, (0.02, 0.02), **TINY), False, id="short_steps"),
    ],
)
def test_new_run_takes_whole_batches_only_if_these_hide_the_gradient(run: RunMeasurement, starts_over: bool) -> None:
    for may_start_over in (True, False):
        change = choose_tuning(replace(run, may_start_over=may_start_over), AT_SYNC, Tuning(0, "int4"))
        assert (change is not None and change.kind == "whole batches") == (starts_over and may_start_over)


def test_run_returns_to_sync_on_recovered_link_if_enough_is_left() -> None:
    limits = with_pace(AT_SYNC, Overlap(4, 1))
    assert settle(divided(950, remaining_s=600), limits) == ["averages at every step with int4"]
    assert not any("every step" in change for change in settle(divided(950, remaining_s=60), limits))


@pytest.mark.parametrize(("step_s", "may_move_back", "changes"), [(0.75, False, 1), (0.75, True, 0), (0.005, False, 0)])
def test_fixed_ranks_on_hopeless_link_take_local_steps_as_last_resort(
    step_s: float, may_move_back: bool, changes: int
) -> None:
    run = divided(2, (step_s, step_s), batch_split=BatchSplit.SIZED_BY_SCRIPT)
    assert len(settle(run, replace(AT_SYNC, min_workers=math.inf, may_move_back=may_move_back))) == changes


@pytest.mark.parametrize(("shares", "is_balanced"), [((0.5, 0.5), False), ((0.7, 0.3), True)])
def test_whole_steps_do_not_depend_on_shares(shares: tuple[float, ...], is_balanced: bool) -> None:
    machines = [
        msgspec.structs.replace(machine, step_s=divided_step_s(machine.step_s, share), samples_per_s=share)
        for machine, share in zip(cluster((1, 2)).machines, shares, strict=True)
    ]
    assert [each.step_s for each in with_whole_batches(machines, is_balanced=is_balanced)] == pytest.approx([1, 2])


@pytest.mark.parametrize(("slow_s", "kind"), [(1.5, "balance"), (9, "without ['b']")])
def test_machine_with_divided_batches_stays_while_smaller_share_pays(slow_s: float, kind: str) -> None:
    ranges_s = {"a": (0.1, 0.75), "b": (slow_s / 8, slow_s)}
    assert settle(divided(950, (0.75, slow_s), step_ranges_s=ranges_s))[0] == kind


def test_slower_machine_on_slow_link_gets_local_steps_and_smaller_share() -> None:
    run = divided(95, (0.75, 1.5), step_ranges_s={"a": (0.1, 0.75), "b": (0.2, 1.5)}, remaining_s=200)
    assert settle(run)[:2] == ["averages every 4 steps with int4", "balance"]
