"""Claims about the pace and the codec that ``auto`` chooses for several machines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import product

import pytest

from paceline.paces import Overlap, Sync, parse_pace
from paceline.protocol.hosts.pace_choice import MAX_PERIOD, ClusterMeasurement, Route, choose_pace, progress_per_sample


def measured(mbit_s: float, round_trip_s: float = 1e-4, speeds: Sequence[float] = (1, 1, 1, 1)) -> ClusterMeasurement:
    """A model of 2.2 MB, whose step takes 50 ms at speed 1."""
    return ClusterMeasurement(
        step_s_by_host=[[0.05 / speed] for speed in speeds],
        link_bytes_per_s=mbit_s * 1e6 / 8,
        round_trip_s=round_trip_s,
        compressible_bytes=2_200_000,
    )


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (measured(10_000), "sync none"),
        (measured(1000), "sync none"),
        (replace(measured(1000), hiding_fraction=0), "sync int8"),
        (measured(150), "sync int4"),
        (measured(75), "overlap:4:1 int8"),
        (replace(measured(75), unused_bytes=1_100_000), "sync int4"),
        (measured(40), "overlap:4:1 int4"),
        (measured(10), "overlap:11:1 int4"),
        (measured(40, round_trip_s=0.05), "overlap:11 int4"),
        (measured(10_000, round_trip_s=0.125), "overlap:26:3 none"),
        (replace(measured(40), compressible_bytes=0, other_bytes=2_200_000), "overlap:18:1 none"),
    ],
)
def test_choice_follows_link(cluster: ClusterMeasurement, expected: str) -> None:
    choice = choose_pace(cluster)
    assert f"{choice.pace} {choice.codec}" == expected


def test_period_hides_transfer_and_delay_covers_fragment() -> None:
    for mbit_s, round_trip_s in product((0.001, 0.5, 3, 10, 40, 75), (0, 0.01, 0.07, 0.4, 100)):
        cluster = measured(mbit_s, round_trip_s)
        choice = choose_pace(cluster)
        pace, transfer_s = choice.pace, cluster.transfer_s(choice.codec)
        assert isinstance(pace, Overlap)
        if pace.every < MAX_PERIOD:
            assert transfer_s < (pace.every - 1) * 0.05
            assert transfer_s / pace.num_fragments + round_trip_s <= pace.delay * 0.05
            assert 2 * round_trip_s < pace.every * 0.05 / 5


@pytest.mark.parametrize(
    ("pace", "codec"), [("sync", "int4"), ("local:16", "int8"), ("local:64", "none"), ("overlap:10", "bf16")]
)
def test_given_pace_gets_mildest_sufficient_codec(pace: str, codec: str) -> None:
    choice = choose_pace(measured(40), pace=parse_pace(pace))
    assert (str(choice.pace), choice.codec) == (pace, codec)


@pytest.mark.parametrize(("codec", "pace"), [("none", "overlap:18:1"), ("int2", "overlap:4:1")])
def test_given_codec_decides_period(codec: str, pace: str) -> None:
    choice = choose_pace(measured(40), codec=codec)
    assert (str(choice.pace), choice.codec) == (pace, codec)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"route": Route.ONE_REDUCER}, "overlap:6:1"),
        ({"route": Route.COORDINATOR}, "local:30"),
        ({"num_server_hosts": 1}, "local:40"),
    ],
)
def test_slower_route_lengthens_period(changes: dict, expected: str) -> None:
    assert str(choose_pace(replace(measured(40), **changes)).pace) == expected


@pytest.mark.parametrize("changes", [{"route": Route.ONE_REDUCER}, {"has_same_arithmetic": False}])
def test_gradients_without_mesh_pass_through_coordinator(changes: dict) -> None:
    cluster = replace(measured(1000), **changes)
    assert cluster.transfer_s("none") == pytest.approx(4 * measured(1000).transfer_s("none"))
    assert isinstance(choose_pace(cluster).pace, Overlap)


def test_balance_needs_unequal_machines_and_permission() -> None:
    unequal = measured(40, speeds=(2, 2, 1, 1))
    assert choose_pace(unequal, may_balance=True).balance
    assert not choose_pace(unequal).balance
    assert not choose_pace(measured(40, speeds=(1.1, 1, 1)), may_balance=True).balance


def test_speedup_is_below_one_if_link_or_slow_machines_dominate() -> None:
    assert choose_pace(measured(40)).speedup > 2
    assert choose_pace(measured(10), pace=Sync()).speedup < 1
    assert choose_pace(measured(40, speeds=(3, 1, 1))).speedup < 1


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_allreduce_of_16_bit_gradients_is_predicted_like_that_of_local_steps(codec: str) -> None:
    cluster = replace(measured(100), compressible_bytes=0, half_precision_bytes=1_100_000)
    assert cluster.transfer_s(codec) == cluster.transfer_s(codec, averages_parameters=True)


@pytest.mark.parametrize(
    ("pace", "keeps_batch", "measured_by_workers"),
    [
        ("sync", True, {1: 1.0, 2: 1.0, 4: 1.0}),
        ("sync", False, {1: 1.0, 2: 0.99, 4: 0.91}),
        ("overlap:4:1", True, {1: 1.0, 2: 0.97, 4: 0.91}),
        ("overlap:8:1", True, {2: 0.91, 4: 0.81}),
        ("overlap:32:1", True, {2: 0.78, 4: 0.60}),
        ("overlap:4:1", False, {1: 1.0, 2: 0.91, 4: 0.62}),
    ],
)
def test_efficiencies_fit_measurements(pace: str, keeps_batch: bool, measured_by_workers: dict[int, float]) -> None:
    predicted = {n: progress_per_sample(parse_pace(pace), n, keeps_batch=keeps_batch) for n in measured_by_workers}
    assert predicted == pytest.approx(measured_by_workers, abs=0.04)
