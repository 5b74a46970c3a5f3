"""Which processes count as stuck, from what the kernel says about them and their child processes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from paceline.core.launcher.watchdog import IdleWatch, WaitWatch
from paceline.core.memory.run_state import AWAITS_OTHERS, RunState
from paceline.events import LongWait
from paceline.system import segment
from paceline.system.process_stats import activity

WORKER = ("worker", 1)
STUCK = "(pid 7) has done nothing for {} s while others wait for it"


class Machine:
    """A folder in place of /proc, with the processor ticks and the bytes read of every process; and the board of two
    workers, of which worker 0 waits for worker 1 if that ``hangs``."""

    def __init__(self, proc: Path) -> None:
        self.proc = proc
        fd = RunState.create(2, 0)
        self.run_state = RunState(segment.attach(fd))
        os.close(fd)

    def watch(self, hang_s: float, told: list[str] | None = None, *, hangs: bool = True) -> IdleWatch:
        self.run_state.asleep[0] = AWAITS_OTHERS if hangs else 0
        texts: list[str] = [] if told is None else told
        return IdleWatch(self.run_state, hang_s, lambda text, role, rank: texts.append(text), self.proc)

    def show(self, pid: int, state: str, ticks: int, size: int = 0, name: str = "a (name) x", child: int = 0) -> None:
        directory = self.proc / str(pid)
        (directory / "task" / str(pid)).mkdir(parents=True, exist_ok=True)
        times = f"{ticks} 0 0 0"
        (directory / "stat").write_text(f"{pid} ({name}) {state} 1 1 1 0 -1 4194304 100 0 0 0 {times} 20 0 1 0 100 1 1")
        (directory / "io").write_text(f"rchar: {size}\nwchar: 0\nread_bytes: 0\nwrite_bytes: 0\n")
        (directory / "task" / str(pid) / "children").write_text(f"{child} " if child else "")


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def played(machine: Machine, looks: list[tuple[float, str, int]], *, hangs: bool) -> list[tuple[float, str]]:
    """Returns when a process with these states and ticks at these times is reported as stuck. The limit is 4 s."""
    watch, found = machine.watch(4.0, hangs=hangs), []
    for time_s, state, ticks in looks:
        machine.show(7, state, ticks)
        found += [(time_s, what) for whose, what in watch.stuck({WORKER: 7}, time_s)]
    return found


def test_a_process_stopped_for_a_second_is_stuck(machine: Machine) -> None:
    looks = [(0.0, "R", 1), (0.5, "T", 1), (1.0, "T", 1), (1.5, "T", 1)]
    assert played(machine, looks, hangs=False) == [(1.5, "(pid 7) has been stopped for 1.0 s")]


def test_a_process_stopped_for_less_than_a_second_is_not_stuck(machine: Machine) -> None:
    looks = [(0.0, "T", 1), (0.9, "T", 1), (1.0, "S", 1), (1.5, "T", 1), (2.4, "T", 1)]
    assert played(machine, looks, hangs=True) == []


IDLE = [(float(second), "S", 1) for second in range(6)]


def test_an_idle_process_that_others_wait_for_is_stuck(machine: Machine) -> None:
    assert played(machine, IDLE, hangs=True) == [(4.0, STUCK.format(4))]
    assert played(machine, IDLE, hangs=False) == []


def test_a_thread_that_polls_does_not_hide_an_idle_process(machine: Machine) -> None:
    """Loggers and progress bars have such threads. Here it uses a hundredth of a core."""
    looks = [(time_s, state, int(time_s)) for time_s, state, _ in IDLE]
    assert played(machine, looks, hangs=True) == [(4.0, STUCK.format(4))]


def test_a_process_that_computes_is_not_stuck(machine: Machine) -> None:
    assert played(machine, [(second, "S", int(10 * second)) for second, _, _ in IDLE * 3], hangs=True) == []


@pytest.mark.parametrize(("ticks", "size"), [(100, 0), (0, 10**6)], ids=["computes", "reads"])
def test_what_a_child_process_does_counts(machine: Machine, ticks: int, size: int) -> None:
    """Examples are a DataLoader's process that reads a large file, a compression, and an upload."""
    watch, found = machine.watch(4.0), []
    for second in range(30):
        works = second < 20
        machine.show(7, "S", 1, child=8)
        machine.show(8, "S", 0, child=9, name="sh")
        machine.show(9, "S", ticks * min(second, 20), size * min(second, 20), name="gzip")
        found += [(works, what) for _, what in watch.stuck({WORKER: 7}, float(second))]
    assert found[0] == (False, STUCK.format(4) + ", nor have its child processes (gzip, sh)")


@pytest.mark.parametrize(("hangs", "found"), [(True, [1.0]), (False, [])])
def test_a_process_with_a_stopped_child_is_stuck_if_others_wait_for_it(
    machine: Machine, hangs: bool, found: list[float]
) -> None:
    machine.show(7, "S", 1, child=8)
    machine.show(8, "T", 1, name="paceline:w1.1")
    watch = machine.watch(4.0, hangs=hangs)
    looks = [(time_s, list(watch.stuck({WORKER: 7}, time_s))) for time_s in (0.0, 0.5, 1.0, 1.5)]
    told = "(pid 7) waits for its child process paceline:w1.1, which has been stopped for 1.0 s"
    assert [(time_s, what) for time_s, what in looks if what] == [(time_s, [(WORKER, told)]) for time_s in found]


def test_the_user_is_warned_early_about_an_idle_process(machine: Machine) -> None:
    told: list[str] = []
    watch = machine.watch(600.0, told)
    machine.show(7, "S", 1)
    for second in range(0, 300, 5):
        assert list(watch.stuck({WORKER: 7}, float(second))) == []
    assert told == ["worker 1 " + STUCK.format(30) + "; after 600 s it is replaced (--hang-timeout)"]


def test_the_kernel_tells_what_ended_children_have_done() -> None:
    before = activity(Path("/proc"), os.getpid())
    spin = "import time\nwhile time.process_time() < 0.1: pass\nopen('/dev/null', 'wb').write(bytes(10**6))"
    subprocess.run([sys.executable, "-c", spin], check=True)
    assert activity(Path("/proc"), os.getpid()).was_active_since(before, 1.0)
    with subprocess.Popen(["sleep", "60"]) as child:
        assert "sleep" in activity(Path("/proc"), os.getpid()).children
        child.kill()


def test_a_replacement_is_not_blamed_for_the_process_before_it(machine: Machine) -> None:
    for pid in (7, 8):
        machine.show(pid, "T", 1)
    watch = machine.watch(5.0, hangs=False)
    assert list(watch.stuck({WORKER: 7}, 0.0)) == []
    assert list(watch.stuck({WORKER: 8}, 1.5)) == []


def test_a_process_that_has_ended_is_ignored(machine: Machine) -> None:
    watch = machine.watch(5.0)
    assert [list(watch.stuck({WORKER: 7}, time_s)) for time_s in (0.0, 5.0, 9.0, 99.0)] == [[]] * 4


def overdue(
    machine: Machine, looks: list[tuple[float, int]], usual_s: float, longest_s: float = 0, *, hangs: bool = True
) -> list[tuple[float, str]]:
    """Returns the same for a process that always computes, with this batch at each time, after steps that took this
    long."""
    watch = machine.watch(5.0, hangs=hangs)
    machine.run_state.longest_ns[1] = int(longest_s * 1e9)
    watch.steps_took([usual_s] * 9 + [longest_s])
    found = []
    for time_s, batch in looks:
        machine.show(7, "R", int(100 * time_s))
        machine.run_state.current_batch[1] = batch
        found += [(time_s, what) for whose, what in watch.stuck({WORKER: 7}, time_s)]
    return found


SAME = [(0.0, 3), (4.9, 3), (5.0, 3), (9.9, 3)]


def test_a_process_that_computes_on_one_batch_for_too_long_is_reported_once(machine: Machine) -> None:
    told = "(pid 7) has not finished a step for 5 s while others wait for it"
    assert overdue(machine, SAME, 0.1, 2.4) == [(5.0, told)]


def test_a_process_that_draws_batches_is_not_stuck(machine: Machine) -> None:
    assert overdue(machine, [(0.0, 3), (4.0, 4), (8.0, 5), (12.0, 6)], 0.1) == []


def test_a_process_is_not_overdue_if_nobody_waits_for_it_or_it_has_no_batch(machine: Machine) -> None:
    assert overdue(machine, SAME, 0.1, hangs=False) == []
    assert overdue(machine, [(time_s, 0) for time_s, _ in SAME], 0.1) == []


@pytest.mark.parametrize(("usual_s", "longest_s"), [(0.5, 0.5), (0.1, 5.0)], ids=["20 medians", "2 of the longest"])
def test_a_step_may_take_longer_if_earlier_ones_did(machine: Machine, usual_s: float, longest_s: float) -> None:
    assert overdue(machine, SAME, usual_s, longest_s) == []


def test_after_ctrl_c_workers_may_finish_a_step_as_long_as_the_longest(machine: Machine) -> None:
    watch = machine.watch(600.0)
    assert watch.stop_s == 10.0
    machine.run_state.longest_ns[1] = 30 * 10**9
    assert watch.stop_s == 60.0


def test_a_process_may_end_while_its_threads_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Machine(tmp_path).show(7, "R", ticks=100)

    def ends_first(real: Callable[[Path], object]) -> Callable[[Path], object]:
        def lists(directory: Path) -> object:
            monkeypatch.undo()
            shutil.rmtree(tmp_path / "7")
            return real(directory)

        return lists

    for name in ("listdir", "scandir"):
        monkeypatch.setattr(os, name, ends_first(getattr(os, name)))
    assert activity(tmp_path, 7).children == ()
    assert not (tmp_path / "7").exists()


def test_a_long_wait_is_reported_until_a_step_ends(machine: Machine) -> None:
    waits, alive = WaitWatch(machine.run_state), [("worker", 0), WORKER]
    assert waits.news(alive, 10.0) is None
    machine.run_state.asleep[0] = AWAITS_OTHERS
    assert waits.news(alive, 11.0) is None
    assert waits.news(alive, 15.0) == LongWait(("worker 1",), 5.0)
    machine.run_state.trained_samples[0] += 4
    assert waits.news(alive, 16.0) == LongWait((), 0.0)
    assert waits.news(alive, 17.0) is None
