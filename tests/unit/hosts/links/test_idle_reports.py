"""Claims about when a process counts as standing still."""

from __future__ import annotations

from paceline.hosts.links.idle_reports import IdleTime
from paceline.system.process_stats import Activity


def used(cpu_s: float, size_bytes: int = 0) -> Activity:
    return Activity(cpu_s, size_bytes, ())


def test_a_process_stands_still_while_it_uses_hardly_any_processor_time() -> None:
    stillness = IdleTime(10.0, used(5.0))
    assert stillness.update(11.0, used(5.9), is_excused=False) == 0.0
    assert stillness.update(12.0, used(5.91), is_excused=False) == 1.0  # a hundredth: the link's threads
    assert stillness.update(14.0, used(5.94), is_excused=False) == 3.0
    assert stillness.update(15.0, used(6.5), is_excused=False) == 0.0
    assert stillness.update(16.0, used(6.5), is_excused=False) == 1.0
    assert stillness.update(17.0, used(6.5, 10**6), is_excused=False) == 0.0  # it reads


def test_waiting_for_coordinator_does_not_count_as_standing_still() -> None:
    stillness = IdleTime(10.0, used(5.0))
    assert stillness.update(40.0, used(5.0), is_excused=True) == 0.0
    assert stillness.update(41.0, used(5.0), is_excused=False) == 1.0
