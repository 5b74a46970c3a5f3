"""Claims about runs of `--hosts` whose machines are lost or cut off. The model counts each sample."""

from __future__ import annotations

import json
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts.machines import Machines, some_machines
from tests.support.hosts.namespaces import missing
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.fixture(autouse=True)
def namespaces() -> None:
    if why := missing():
        pytest.skip(why)


@pytest.fixture
def two(tmp_path: Path) -> Iterator[Machines]:
    with some_machines(2, tmp_path) as machines:
        yield machines


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Machines]:
    with some_machines(3, tmp_path) as machines:
        yield machines


def status(machines: Machines, machine: int) -> str:
    (run,) = json.loads(machines.paceline(machine, "runs", "list", "--json").end().out)
    return str(run["status"])


@pytest.mark.slow
def test_the_first_machine_is_lost_and_joins_again(three: Machines) -> None:
    three.run()
    watching = three.paceline(2, "attach")
    watching.until("Ctrl-C leaves it alone")
    three.lose(0)
    three.await_coordinator(1, 2)
    watching.until("10.77.0.1 is lost; 10.77.0.2 continues after step")
    assert [status(three, machine) for machine in range(3)] == ["lost", "running", "running"]
    three.hosts[0].plug()
    again = three.paceline(0, "attach")
    three.await_coordinator(1, 0, 2)
    three.finish()
    assert [(one.code, "done in" in one.out) for one in (watching.end(), again.end())] == [(0, True)] * 2
    assert [status(three, machine) for machine in range(3)] == ["done"] * 3
    assert not [path for disk in three.disks for path in disk.glob("runs/*/hands/*/order.json")]  # it has the key


def test_the_second_machine_is_lost_and_joins_again(three: Machines) -> None:
    running = three.run()
    three.lose(1)
    running.until("worker 1 on 10.77.0.2 is lost")
    three.await_coordinator(0, 2)
    three.await_copy(2)
    three.hosts[1].plug()
    three.await_steps(0, 1, 2)
    three.finish()
    assert running.end().code == 0


@pytest.mark.parametrize("pace", ["sync", "bounded:4"])
def test_the_last_machine_finishes_the_run(three: Machines, pace: str) -> None:
    three.run("--pace", pace)
    three.lose(0)
    three.await_coordinator(1, 2)
    three.await_copy(2)
    three.lose(1)
    three.await_coordinator(2)
    three.finish()


@pytest.mark.parametrize(("count", "each"), [(2, 1), (2, 2), (3, 1)])
def test_at_sync_no_step_is_lost(tmp_path: Path, count: int, each: int) -> None:
    with some_machines(count, tmp_path) as machines:
        machines.run(every="1h", each=each)
        machines.wait(lambda: machines.steps(1)[-1][1] > 1300, "two epochs")
        for lost in range(count - 1):
            machines.lose(lost)
            machines.await_coordinator(*range(lost + 1, count))
            if count - lost > 2:
                machines.wait(lambda: "10.77.0.3 continues the run" in machines.events(2), "the next standby")
        result = machines.finish()
        assert machines.events(count - 1).count("continues after step") == count - 1, machines.report()
        assert machines.repeated(count - 1) <= 0
        assert len(set(result["steps"])) == 1  # of the run, Adam, its schedule, and run.keep
        assert result["sums"] == [600 * epoch for epoch in range(1, result["epochs"] + 1)]


def test_after_a_worker_was_lost_the_checkpoint_counts(three: Machines) -> None:
    running = three.run()
    three.lose(2)
    running.until("worker 2 on 10.77.0.3 is lost")
    three.await_steps(0, 1)
    three.lose(0)
    three.await_coordinator(1)
    three.finish()
    assert re.search("continues from the checkpoint of step .* gradients went through the coordinator", three.events(1))


@pytest.mark.parametrize("pace", ["sync", "bounded:4"])
def test_a_machine_that_shuts_down_hands_the_run_over(two: Machines, pace: str) -> None:
    running = two.run("--pace", pace, every="1h")
    running.until("10.77.0.2 continues the run")
    two.await_steps(0, 1, count=40)
    two.shut_down(0)
    assert "10.77.0.2 continues the run" in running.end().err
    two.await_coordinator(1)
    assert two.repeated(1) <= 0
    two.hosts[0].plug()
    two.paceline(0, "attach")
    two.await_coordinator(1, 0)
    two.finish()


def test_another_machine_that_shuts_down_does_not_stop_the_run(two: Machines) -> None:
    running = two.run()
    two.shut_down(1)
    two.await_steps(0, count=100)
    two.finish()
    assert running.end().code == 0


def test_one_cut_cable_changes_no_coordinator(three: Machines) -> None:
    running = three.run()
    three.hosts[0].cut_from(three.hosts[1])
    running.until("worker 1 on 10.77.0.2 is lost")
    three.await_copy(2)
    three.await_steps(0, 2, count=100)
    assert [three.coordinator(machine) for machine in range(3)] == [0, 0, 0]
    three.hosts[0].mend(three.hosts[1])
    three.await_steps(0, 1, 2)
    three.finish()
    assert running.end().code == 0


def test_a_first_machine_that_was_cut_off_yields_to_the_larger_part(three: Machines) -> None:
    running = three.run()
    three.hosts[0].unplug()
    three.await_coordinator(1, 2)
    three.await_steps(0)
    three.wait(lambda: three.steps(1)[-1][1] > three.steps(0)[-1][1] + 300, "a lead of the larger part")
    three.hosts[0].plug()
    running.until("10.77.0.2 has trained on more samples, and continues the run")
    three.await_coordinator(1, 0, 2)
    three.finish()
    ended = running.end()
    assert (ended.code, "done in" in ended.out) == (0, True)


def test_a_standby_that_was_cut_off_does_not_disturb_the_run(three: Machines) -> None:
    running = three.run()
    three.hosts[1].unplug()
    three.await_coordinator(1)
    # After the network split, the side with more trained samples wins. The lone standby may have had a head start.
    three.wait(lambda: len(three.steps(0)) > len(three.steps(1)) / 2 + 150, "a lead of the two machines")
    three.hosts[1].plug()
    three.await_coordinator(0, 1, 2)
    three.finish()
    ended = running.end()
    assert (ended.code, "continues the run;" in ended.out) == (0, False)


def test_machines_that_cannot_reach_each_other_are_named(three: Machines) -> None:
    three.hosts[2].cut_from(three.hosts[1])
    running = three.run("--pace", "bounded:4")
    running.until("warning: 10.77.0.3 and 10.77.0.2 cannot reach each other")
    three.finish()


def test_a_run_without_a_checkpoint_begins_again(two: Machines) -> None:
    words = ("--hosts", "localhost,10.77.0.2", "--pace", "bounded:4", "train.py", f"at:{two.run_state}")
    two.paceline(0, "run", *words).until("if 10.77.0.1 is lost, 10.77.0.2 continues the run")
    two.await_steps(0, 1)
    two.lose(0)
    two.await_coordinator(1)
    two.finish()
    assert "from the start" in two.events(1)


def test_machines_may_share_the_folder_of_runs(tmp_path: Path) -> None:
    with some_machines(2, tmp_path, shares=True) as two:
        two.run()
        two.lose(0)
        two.await_coordinator(1)
        two.finish()


def test_a_killed_command_ends_the_run_everywhere(two: Machines) -> None:
    two.run().signal(signal.SIGKILL)
    two.await_quiet()
    assert two.coordinator(1) == 0
    assert [status(two, machine) for machine in range(2)] == ["lost"] * 2


def test_without_a_standby_the_run_ends_with_the_first_machine(two: Machines) -> None:
    two.run("--standby", "none")
    two.lose(0)
    two.await_quiet()
    assert two.coordinator(1) == 0
    assert not list(two.disks[1].glob("runs/*/checkpoints/*"))


def test_another_machine_stops_the_run(two: Machines) -> None:
    running = two.run()
    stopped = two.paceline(1, "stop").end()
    assert (stopped.code, running.end().code) == (0, 130)
    assert "Continue on 10.77.0.1 with: paceline resume" in stopped.out
    two.await_quiet()
    resumed = two.paceline(0, "resume")
    two.await_steps(0, 1)
    two.finish()
    assert resumed.end().code == 0


def test_after_a_takeover_workers_have_the_files_of_the_start(two: Machines) -> None:
    script = two.disks[0] / "train.py"
    for disk in two.disks:
        (disk / "train.py").write_text(script.read_text().replace("lr=1.0", "lr=json.load(open('rate.json'))"))
        (disk / "rate.json").write_text("5.0")
    (two.disks[0] / "rate.json").write_text("1.0" + " " * 900_000)  # more than a pipe holds
    two.run()
    (two.disks[1] / "train.py").write_text("raise SystemExit('edited')")
    two.lose(0)
    two.await_coordinator(1)
    two.finish()
