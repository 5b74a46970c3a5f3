"""Claims about the estimates of machines' and links' speeds, and the sentence that names the slow one."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from paceline.events import MachineStatus, WorkerTotals
from paceline.protocol.machine_speeds import (
    LinkSpeeds,
    StepTimeWindow,
    estimate_speedup_over_first_machine,
    find_bottleneck,
)

MBIT = 125_000


def machine(name: str, *, step_s: float = 3.0, megabits: float = 100, **fields: float) -> MachineStatus:
    speeds = {"send_bytes_per_s": megabits * MBIT, "receive_bytes_per_s": megabits * MBIT}
    return MachineStatus(name=name, ranks=(0,), state="computes", step_s=step_s, **speeds | fields)


def test_one_long_step_does_not_count_and_two_do() -> None:
    window = StepTimeWindow()
    estimates = []
    now_s = 0.0
    for step_s in (20, 3, 3, 3, 40, 3, 3, 9, 9):
        window.add(step_s, now_s := now_s + step_s)
        estimates.append(window.step_s)
    assert estimates == [None, None, 3, 3, 3, 3, 3, 3, 9]


def test_link_is_sum_of_flows_and_follows_a_fall_within_three_seconds() -> None:
    links = LinkSpeeds()
    for _ in range(20):
        for peer in "bc":
            links.add("a", peer, 25 * MBIT, 0.5)
    assert (links.bytes_per_s("a"), links.bytes_per_s("b")) == ((100 * MBIT, None), (None, 50 * MBIT))
    for _ in range(3):
        links.add("a", "c", 10 * MBIT, 1.0)
    assert links.bytes_per_s("c") == (None, 10 * MBIT)
    links.forget("c")
    assert links.bytes_per_s("a") == (50 * MBIT, None)


def test_transfer_within_a_timer_tick_gives_no_speed() -> None:
    links = LinkSpeeds()
    links.add("a", "b", 10_000, 0.0)
    assert links.bytes_per_s("a") == (None, None)


def test_sentence_names_slow_direction_of_one_link() -> None:
    machines = [machine("a", network=0.6), machine("b"), machine("c", send_bytes_per_s=3 * MBIT)]
    assert find_bottleneck(machines).text == (
        "the link of c holds the run back: it sends at 3 Mbit/s and receives at 100 Mbit/s, the others at 100 Mbit/s"
    )


def test_sentence_names_slow_machine() -> None:
    machines = [machine("a", waiting=0.66), machine("b", step_s=9.0), machine("c", waiting=0.66)]
    assert find_bottleneck(machines).text == "b holds the run back: it computes a step in 9.0 s, the others in 3.0 s"


def test_equal_links_name_the_hub_or_the_only_link() -> None:
    machines = [machine("a", network=0.6), machine("b", megabits=50), machine("c", megabits=50)]
    assert find_bottleneck(machines) is None
    assert "a holds the run back: it carries all exchanges" in find_bottleneck(machines, hub="a").text
    assert "the link between a and b" in find_bottleneck(machines[:2]).text


@pytest.mark.parametrize("seed", range(5))
def test_nothing_is_named_for_noise_or_while_nobody_waits(seed: int) -> None:
    draw = random.Random(seed).uniform
    noisy = [machine(name, step_s=draw(2.5, 3.5), megabits=draw(60, 150), network=0.4, waiting=0.2) for name in "abcd"]
    assert find_bottleneck(noisy) is None
    unequal = [*noisy, machine("e", step_s=30, megabits=1)]
    assert find_bottleneck([replace(each, network=0.05, waiting=0.05) for each in unequal]) is None


def totals(rank, host, samples, *, waiting_s=0.0, network_s=0.0):
    """A worker in a run of 100 s."""
    return WorkerTotals(rank, host, samples, 100 - waiting_s - network_s, waiting_s, network_s, network_s)


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ([totals(0, "a", 500), totals(1, "b", 500)], 2.0),
        ([totals(0, "a", 500, network_s=75), totals(1, "b", 500, network_s=75)], 0.5),
        ([totals(0, "a", 500, waiting_s=50), totals(1, "b", 500)], 1.0),  # the second machine is half as fast
        ([totals(0, "a", 500), totals(1, "a", 500), totals(2, "b", 500)], 1.5),
        ([totals(0, "a", 500), WorkerTotals(1, "b", 100, 20, 0, 0)], 1.2),  # the second machine has joined late
        ([totals(0, "a", 500), totals(1, "a", 500)], None),
        ([totals(0, "a", 0), totals(1, "b", 0)], None),
    ],
)
def test_speedup_compares_with_first_machine_without_waits(workers, expected):
    assert estimate_speedup_over_first_machine(workers) == pytest.approx(expected)
