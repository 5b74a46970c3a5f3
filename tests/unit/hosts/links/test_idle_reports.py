"""Claims about when a process counts as standing still."""

from __future__ import annotations

from paceline.hosts.links.idle_reports import IdleTimer
from paceline.system.process_stats import ProcessActivity


def activity(cpu_s: float, size_bytes: int = 0) -> ProcessActivity:
    return ProcessActivity(cpu_s, size_bytes, ())


def test_process_is_idle_while_using_little_cpu() -> None:
    stillness = IdleTimer(10.0, activity(5.0))
    assert stillness.update(11.0, activity(5.9), is_exempt=False) == 0.0
    assert stillness.update(12.0, activity(5.91), is_exempt=False) == 1.0  # a hundredth: the link's threads
    assert stillness.update(14.0, activity(5.94), is_exempt=False) == 3.0
    assert stillness.update(15.0, activity(6.5), is_exempt=False) == 0.0
    assert stillness.update(16.0, activity(6.5), is_exempt=False) == 1.0
    assert stillness.update(17.0, activity(6.5, 10**6), is_exempt=False) == 0.0  # it reads


def test_waiting_for_coordinator_is_not_idle() -> None:
    stillness = IdleTimer(10.0, activity(5.0))
    assert stillness.update(40.0, activity(5.0), is_exempt=True) == 0.0
    assert stillness.update(41.0, activity(5.0), is_exempt=False) == 1.0
