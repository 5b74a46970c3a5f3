"""Claims about runs of `--hosts` whose machines are lost or cut off. The model counts each sample."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.protocol.hosts.leader_election import UNRESPONSIVE_TIMEOUT_TICKS
from paceline.report.dashboard_page import RunFollower
from tests.support.hosts.machines import COUNTING_SCRIPT, SAMPLES, Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.fixture(autouse=True)
def namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(why)


@pytest.fixture
def two_hosts(tmp_path: Path) -> Iterator[Machines]:
    with start_machines(2, tmp_path) as machines:
        yield machines


@pytest.fixture
def three_hosts(tmp_path: Path) -> Iterator[Machines]:
    with start_machines(3, tmp_path) as machines:
        yield machines


def status(machines: Machines, machine: int) -> str:
    (run,) = json.loads(machines.paceline(machine, "runs", "list", "--json").end().out)
    return str(run["status"])


@pytest.mark.slow
def test_first_host_is_lost_and_rejoins(three_hosts: Machines) -> None:
    three_hosts.run()
    watching = three_hosts.paceline(2, "attach")
    watching.wait_for_output("Ctrl-C leaves it alone")
    three_hosts.lose(0)
    three_hosts.await_coordinator(1, 2)
    watching.wait_for_output("waiting for 10.77.0.1")
    watching.wait_for_output("10.77.0.1 is lost; 10.77.0.2 continues after step")
    assert [status(three_hosts, machine) for machine in range(3)] == ["unknown", "running", "running"]
    three_hosts.hosts[0].plug()
    again = three_hosts.paceline(0, "attach")
    three_hosts.await_coordinator(1, 0, 2)
    three_hosts.finish()
    assert [(one.code, "done in" in one.out) for one in (watching.end(), again.end())] == [(0, True)] * 2
    assert [status(three_hosts, machine) for machine in range(3)] == ["done"] * 3
    dashboard = RunFollower(next(three_hosts.working_directories[1].glob("runs/*"))).read()
    assert "takeover" in {notice.kind for notice in dashboard["notices"]}
    assert {times.host for times in dashboard["worker_times"]} == {host.address for host in three_hosts.hosts}
    assert not [
        path for disk in three_hosts.working_directories for path in disk.glob("runs/*/hands/*/order.json")
    ]  # it has the key


def test_second_host_is_lost_and_rejoins(three_hosts: Machines) -> None:
    running = three_hosts.run()
    three_hosts.lose(1)
    running.wait_for_output("waiting for 10.77.0.2")
    running.wait_for_output("worker 1 on 10.77.0.2 is lost")
    three_hosts.await_coordinator(0, 2)
    three_hosts.await_checkpoint_copy(2)
    three_hosts.hosts[1].plug()
    three_hosts.await_steps(0, 1, 2)
    three_hosts.finish()
    assert running.end().code == 0


@pytest.mark.parametrize("pace", ["sync", "bounded:4"])
def test_last_surviving_host_finishes_run(three_hosts: Machines, pace: str) -> None:
    three_hosts.run("--pace", pace)
    three_hosts.lose(0)
    three_hosts.await_coordinator(1, 2)
    three_hosts.await_checkpoint_copy(2)
    three_hosts.lose(1)
    three_hosts.await_coordinator(2)
    three_hosts.finish()


@pytest.mark.parametrize(("count", "each"), [(2, 1), (2, 2), (3, 1)])
def test_failover_loses_no_step_at_sync(tmp_path: Path, count: int, each: int) -> None:
    with start_machines(count, tmp_path) as machines:
        machines.run(every="1h", each=each)
        machines.wait(lambda: machines.steps(1)[-1][1] > 1300, "two epochs")
        for lost in range(count - 1):
            machines.lose(lost)
            machines.await_coordinator(*range(lost + 1, count))
            if count - lost > 2:
                machines.wait(lambda: "10.77.0.3 continues the run" in machines.events(2), "the next standby")
        result = machines.finish()
        assert machines.events(count - 1).count("continues after step") == count - 1, machines.report()
        assert machines.max_rollback(count - 1) <= 0
        assert len(set(result["steps"])) == 1  # of the run, Adam, its schedule, and run.keep
        assert result["sums"] == [600 * epoch for epoch in range(1, result["epochs"] + 1)]


def test_failover_loses_no_step_after_worker_loss(three_hosts: Machines) -> None:
    running = three_hosts.run()
    three_hosts.lose(2)
    running.wait_for_output("worker 2 on 10.77.0.3 is lost")
    three_hosts.wait(lambda: "now all-reduce their gradients" in three_hosts.events(0), "the new group")
    three_hosts.await_steps(0, 1)
    three_hosts.lose(0)
    three_hosts.await_coordinator(1)
    three_hosts.finish()
    assert "10.77.0.2 continues after step" in three_hosts.events(1)
    assert three_hosts.max_rollback(1) <= 0


def test_two_hosts_allreduce_after_worker_deaths_and_failover_loses_no_step(two_hosts: Machines) -> None:
    two_hosts.run()
    for num_deaths, machine in enumerate((1, 0), 1):
        two_hosts.await_steps(0, 1)
        two_hosts.signal_process(machine, f"paceline:w{machine}", signal.SIGKILL)
        two_hosts.wait(lambda n=num_deaths: two_hosts.events(0).count("now all-reduce their") >= n, "the new group")
    two_hosts.await_steps(0, 1)
    two_hosts.lose(0)
    two_hosts.await_coordinator(1)
    two_hosts.finish()
    assert "10.77.0.2 continues after step" in two_hosts.events(1)
    assert two_hosts.max_rollback(1) <= 0


@pytest.mark.parametrize("pace", ["sync", "bounded:4"])
def test_coordinator_host_shutdown_triggers_failover(two_hosts: Machines, pace: str) -> None:
    running = two_hosts.run("--pace", pace, every="1h")
    two_hosts.wait(lambda: "10.77.0.2 continues the run" in two_hosts.events(0), "the standby")
    two_hosts.await_steps(0, 1, count=40)
    two_hosts.shut_down(0)
    assert "10.77.0.2 continues the run" in running.end().err
    two_hosts.await_coordinator(1)
    assert two_hosts.max_rollback(1) <= 0
    two_hosts.hosts[0].plug()
    two_hosts.paceline(0, "attach")
    two_hosts.await_coordinator(1, 0)
    two_hosts.finish()


def test_other_host_shutdown_does_not_stop_run(two_hosts: Machines) -> None:
    running = two_hosts.run()
    two_hosts.shut_down(1)
    two_hosts.await_steps(0, count=100)
    two_hosts.finish()
    assert running.end().code == 0


def test_busy_host_is_not_lost(two_hosts: Machines) -> None:
    machines = two_hosts
    running = machines.run()
    for busy, other in ((0, 1), (1, 0)):
        machines.signal_agent(busy, signal.SIGSTOP)
        machines.wait(lambda other=other: machines.silent_ticks(other) > UNRESPONSIVE_TIMEOUT_TICKS + 1, "late beats")  # type: ignore[misc]
        machines.signal_agent(busy, signal.SIGCONT)
        machines.wait(lambda other=other: not machines.silent_ticks(other), "a heartbeat")  # type: ignore[misc]
    machines.finish()
    assert (machines.coordinator(1), "reconnected" in machines.events(0), running.end().code) == (0, False, 0)


def test_remote_worker_in_endless_computation_is_replaced(two_hosts: Machines) -> None:
    machines = two_hosts
    spin = """
        if run.rank == 1 and os.path.exists(f"{board}/spin"):
            os.rename(f"{board}/spin", f"{board}/spins")
            while True:
                pass
        optimizer.step()"""
    machines.write("train.py", COUNTING_SCRIPT.replace("\n        optimizer.step()", spin))
    running = machines.run("--hang-timeout", "5")
    (machines.shared_directory / "spin").touch()
    running.wait_for_output("has not finished a step for")
    machines.await_steps(0, 1)
    machines.finish()
    assert running.end().code == 0


def test_host_behind_saturated_link_is_not_lost(two_hosts: Machines) -> None:
    machines = two_hosts
    running = machines.run()
    machines.hosts[1].slow("20mbit", queue_s=3)
    machines.hosts[0].flood(machines.hosts[1], size_bytes=60_000_000)
    machines.await_steps(0, 1)
    machines.finish()
    assert (machines.coordinator(1), "reconnected" in machines.events(0), running.end().code) == (0, False, 0)


def test_failover_skips_finished_epochs(two_hosts: Machines) -> None:
    machines = two_hosts
    machines.run(every="1h")
    machines.hurry_through(14)
    machines.await_steps(0, 1, count=40)
    machines.lose(0)
    machines.await_coordinator(1)
    result = machines.finish()
    assert "worker 0 skips the finished epochs 3 to" in machines.events(1), machines.report()
    assert len(set(result["steps"])) == 1
    assert result["sums"] == [600 * epoch for epoch in range(1, result["epochs"] + 1)]


def test_returning_host_skips_finished_epochs(two_hosts: Machines) -> None:
    """The script fails if a skip leaves it with another epoch's number or list."""
    script = COUNTING_SCRIPT.replace("    sums.append(", "    assert len(sums) == epoch - 1\n    sums.append(")
    for disk in two_hosts.disks:
        (disk / "train.py").write_text(script)
    running = two_hosts.run()
    two_hosts.hurry_through(14)
    two_hosts.shut_down(1)
    running.wait_for_output("worker 1 on 10.77.0.2 is lost")
    two_hosts.hosts[1].plug()
    two_hosts.await_steps(0, 1)
    two_hosts.hurry_through(18)
    result = two_hosts.finish()
    assert "worker 1 skips the finished epochs 3 to" in two_hosts.events(0), two_hosts.report()
    assert "AssertionError" not in two_hosts.report()
    assert result["sums"] == [600 * epoch for epoch in range(1, result["epochs"] + 1)]


def test_returning_host_gets_no_parameters_while_it_replays_epochs(two_hosts: Machines) -> None:
    """The script notes in each epoch how many samples its copy of the model has counted."""
    note = 'print(round(model["counts"].sum().item()), file=notes, flush=True)'
    script = COUNTING_SCRIPT.replace("    sums.append(", f"    {note}\n    sums.append(")
    opening = 'notes = os.fdopen(os.open("notes", os.O_WRONLY | os.O_CREAT | os.O_APPEND), "a")'  # also in a replay
    for disk in two_hosts.disks:
        (disk / "train.py").write_text(script.replace("sums = []", f"sums = []\n{opening}"))
    running = two_hosts.run()
    two_hosts.hurry_through(7)
    two_hosts.shut_down(1)
    running.wait_for_output("worker 1 on 10.77.0.2 is lost")
    (two_hosts.disks[1] / "notes").unlink()
    two_hosts.hosts[1].plug()
    two_hosts.await_steps(0, 1)
    result = two_hosts.finish()
    counted = [int(line) for line in (two_hosts.disks[1] / "notes").read_text().splitlines()]
    assert counted[:6] == [counted[0]] * 6
    assert counted[-1] == SAMPLES * result["epochs"]


def test_single_cut_link_keeps_coordinator(three_hosts: Machines) -> None:
    running = three_hosts.run()
    three_hosts.hosts[0].cut_from(three_hosts.hosts[1])
    running.wait_for_output("worker 1 on 10.77.0.2 is lost")
    three_hosts.await_checkpoint_copy(2)
    three_hosts.await_steps(0, 2, count=100)
    assert [three_hosts.coordinator(machine) for machine in range(3)] == [0, 0, 0]
    three_hosts.hosts[0].reconnect_to(three_hosts.hosts[1])
    three_hosts.await_steps(0, 1, 2)
    three_hosts.finish()
    assert running.end().code == 0


def test_partitioned_first_host_yields_to_majority(three_hosts: Machines) -> None:
    running = three_hosts.run()
    three_hosts.hosts[0].unplug()
    three_hosts.await_coordinator(1, 2)
    three_hosts.await_steps(0)
    three_hosts.wait(
        lambda: three_hosts.steps(1)[-1][1] > three_hosts.steps(0)[-1][1] + 300, "a lead of the larger part"
    )
    three_hosts.hosts[0].plug()
    running.wait_for_output("10.77.0.2 has trained on more samples, and continues the run")
    three_hosts.await_coordinator(1, 0, 2)
    three_hosts.finish()
    ended = running.end()
    assert (ended.code, "done in" in ended.out) == (0, True)


def test_partitioned_standby_does_not_disturb_run(three_hosts: Machines) -> None:
    running = three_hosts.run()
    three_hosts.hosts[1].unplug()
    three_hosts.await_coordinator(1)
    # After the network split, the side with more trained samples wins. The lone standby may have had a head start.
    three_hosts.wait(
        lambda: len(three_hosts.steps(0)) > len(three_hosts.steps(1)) / 2 + 150, "a lead of the two machines"
    )
    three_hosts.hosts[1].plug()
    three_hosts.await_coordinator(0, 1, 2)
    three_hosts.finish()
    ended = running.end()
    assert (ended.code, "has trained on more samples" in ended.out) == (0, False)


def test_mutually_unreachable_hosts_are_reported(three_hosts: Machines) -> None:
    three_hosts.hosts[2].cut_from(three_hosts.hosts[1])
    running = three_hosts.run("--pace", "bounded:4")
    running.wait_for_output("warning: 10.77.0.3 cannot connect to 10.77.0.2")
    three_hosts.finish()


def test_run_without_checkpoint_restarts_from_scratch(two_hosts: Machines) -> None:
    words = (
        "--hosts",
        "localhost,10.77.0.2",
        "--pace",
        "bounded:4",
        "train.py",
        f"at:{two_hosts.shared_directory}",
    )
    two_hosts.paceline(0, "run", *words)
    two_hosts.wait(lambda: "if 10.77.0.1 is lost, 10.77.0.2 continues the run" in two_hosts.events(0), "the standby")
    two_hosts.await_steps(0, 1)
    two_hosts.lose(0)
    two_hosts.await_coordinator(1)
    two_hosts.finish()
    assert "from the start" in two_hosts.events(1)


def test_hosts_can_share_runs_directory(tmp_path: Path) -> None:
    with start_machines(2, tmp_path, shares=True) as two:
        two.run()
        two.lose(0)
        two.await_coordinator(1)
        two.finish()


def test_killed_command_ends_run_on_all_hosts(two_hosts: Machines) -> None:
    two_hosts.run().signal(signal.SIGKILL)
    two_hosts.await_all_exited()
    assert two_hosts.coordinator(1) == 0
    assert [status(two_hosts, machine) for machine in range(2)] == ["lost"] * 2


def test_first_host_loss_ends_run_without_standby(two_hosts: Machines) -> None:
    two_hosts.run("--standby", "none")
    two_hosts.lose(0)
    two_hosts.await_all_exited()
    assert two_hosts.coordinator(1) == 0
    assert not list(two_hosts.working_directories[1].glob("runs/*/checkpoints/*"))


def test_stop_works_from_other_host(two_hosts: Machines) -> None:
    running = two_hosts.run()
    stopped = two_hosts.paceline(1, "stop").end()
    assert (stopped.code, running.end().code) == (0, 130)
    assert "Continue on 10.77.0.1 with: paceline resume" in stopped.out
    two_hosts.await_all_exited()
    resumed = two_hosts.paceline(0, "resume")
    two_hosts.await_steps(0, 1)
    two_hosts.finish()
    assert resumed.end().code == 0


def test_failover_workers_use_original_source_files(two_hosts: Machines) -> None:
    script = two_hosts.disks[0] / "train.py"
    for disk in two_hosts.disks:
        (disk / "train.py").write_text(script.read_text().replace("lr=1.0", "lr=json.load(open('rate.json'))"))
        (disk / "rate.json").write_text("5.0")
    (two_hosts.disks[0] / "rate.json").write_text("1.0" + " " * 900_000)  # more than a pipe holds
    two_hosts.run()
    (two_hosts.disks[1] / "train.py").write_text("raise SystemExit('edited')")
    two_hosts.lose(0)
    two_hosts.await_coordinator(1)
    two_hosts.finish()


def test_new_coordinator_copies_to_store_and_run_outlives_all_disks(two_hosts: Machines) -> None:
    machines = two_hosts
    store = machines.shared_directory / "store"
    machines.run("--copy-to", f"file://{store}")
    machines.lose(0)
    machines.await_coordinator(1)
    machines.wait(lambda: "is copied to" in machines.events(1).partition("is lost")[2], "a copy after the takeover")
    machines.paceline(1, "stop").end()
    machines.await_all_exited()
    last_step = max(path.name for path in machines.working_directories[1].glob("runs/*/checkpoints/step-*"))[
        5:13
    ].lstrip("0")
    (order,) = machines.disks[0].glob("runs/*/hands/*/order.json")
    key = json.loads(order.read_text())["job_key_hex"]
    assert not [path for path in store.rglob("*") if path.is_file() and key.encode() in path.read_bytes()]
    for disk in machines.working_directories:
        shutil.rmtree(disk / "runs")
    machines.hosts[0].plug()
    machines.paceline(0, "resume", f"file://{store}").wait_for_output(f"continues after step {last_step},")
    machines.await_steps(0, 1)
    machines.finish()
