"""An unchanged script for torchrun ends with torchrun's result although machines of ``--hosts`` are lost."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ddp.commands import Oracle
from tests.support.ddp.commands import oracle as oracle
from tests.support.ddp.gates import Gate, assert_ranks_match
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.ddp.snippets import AVERAGES, RIGHT_MOVING_AVERAGE
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import RunningCommand

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path) as three:
        yield three


def start_run(machines: Machines, script: str, *options: str) -> RunningCommand:
    hosts = ",".join(["localhost", *(host.address for host in machines.hosts[1:])])
    return machines.paceline(0, "run", "--hosts", hosts, *options, script)


def local_ranks(machines: Machines) -> set[tuple[str, ...]]:
    """Returns RANK, LOCAL_RANK, LOCAL_WORLD_SIZE and GROUP_RANK of all processes that the script has had."""
    return {tuple(json.loads(line)) for line in (machines.shared_directory / "ranks").read_text().splitlines()}


@pytest.mark.parametrize(
    ("script", "fault"), [pytest.param("ddp_loop.py", "lose", marks=pytest.mark.slow), ("trainer.py", "shut_down")]
)
def test_rank_of_lost_host_moves(machines: Machines, oracle: Oracle, script: str, fault: str) -> None:
    expected = oracle(script, 3)
    gate = Gate(machines, script, step=17)
    running = start_run(machines, script)
    gate.await_ranks(3)
    getattr(machines, fault)(1)
    gate.open()
    ended = running.end()
    assert ended.code == 0, ended.out + ended.err
    assert "worker 1 moves from 10.77.0.2 to 10.77.0.1" in machines.events(0)
    (run,) = machines.disks[0].glob("runs/*/run.json")
    assert json.loads(run.read_text())["worker_times"][1]["host"] == "10.77.0.1"
    assert_ranks_match(machines, [0, 0, 2], expected)
    assert local_ranks(machines) == {(rank, "0", "1", rank) for rank in "012"}


def test_moved_rank_returns_with_former_host(machines: Machines, oracle: Oracle) -> None:
    expected = oracle("ddp_loop.py", 3)
    gate = Gate(machines, "ddp_loop.py", step=17)
    running = start_run(machines, "ddp_loop.py")
    gate.await_ranks(3)
    machines.hosts[2].unplug()
    gate.move_to(30)
    gate.await_ranks(3)
    machines.hosts[2].plug()
    running.wait_for_output("worker 2 moves from 10.77.0.1 to 10.77.0.3")
    gate.open()
    assert running.end().code == 0
    assert_ranks_match(machines, [0, 1, 2], expected)
    machines.await_all_exited()


@pytest.mark.parametrize("is_broken", [False, True])
def test_added_host_takes_over_moved_rank_unless_script_fails_there(
    machines: Machines, oracle: Oracle, is_broken: bool
) -> None:
    expected = oracle("ddp_loop.py", 2)
    gate = Gate(machines, "ddp_loop.py", step=17, step_s=0.1)
    for path in (disk / "faults.py" for disk in machines.disks if is_broken):
        path.write_text(path.read_text() + "assert os.uname().nodename != 'host2', 'no such GPU'\n")
    running = machines.paceline(0, "run", "--hosts", "localhost,10.77.0.2", "ddp_loop.py")
    gate.await_ranks(2)
    machines.lose(1)
    gate.move_to(30)
    gate.await_ranks(2)
    scaled = machines.paceline(0, "scale", "--hosts", "localhost,10.77.0.3")
    running.wait_for_output("worker 1 moves from 10.77.0.1 to 10.77.0.3")
    gate.move_to(40)  # the command fails if the run ends before it has seen the result
    assert (scaled.end().code != 0) == is_broken
    gate.open()
    ended = running.end()
    assert ended.code == 0, ended.out + ended.err
    assert ("no such GPU" in ended.out) == is_broken
    assert_ranks_match(machines, [0, 0 if is_broken else 2], expected)


def test_last_host_finishes_all_ranks_after_takeover(machines: Machines, oracle: Oracle) -> None:
    script = "ddp_loop.py"
    expected = oracle(script, 3)
    gate = Gate(machines, script, step=17)
    start_run(machines, script, "--checkpoint-every", "14")
    gate.await_ranks(3)
    machines.wait(lambda: any(machines.working_directories[1].glob("runs/*/checkpoints/step-*")), "a copy")
    machines.lose(0)
    gate.move_to(30)
    gate.await_ranks(3)
    assert "10.77.0.2 continues from the checkpoint of step 14 with 3 workers" in machines.events(1)
    assert "worker 0 moves from 10.77.0.1 to 10.77.0.2" in machines.events(1)
    assert "are missing" not in machines.events(1)
    machines.lose(2)
    gate.open()
    machines.await_all_exited()
    assert_ranks_match(machines, [1, 1, 1], expected)
    assert local_ranks(machines) == {(rank, "0", "1", rank) for rank in "012"}


def test_first_host_gets_rank_back_from_only_other_host(machines: Machines, oracle: Oracle) -> None:
    expected = oracle("ddp_loop.py", 2)
    gate = Gate(machines, "ddp_loop.py", step=17)
    machines.paceline(0, "run", "--hosts", "localhost,10.77.0.2", "--checkpoint-every", "14", "ddp_loop.py")
    gate.await_ranks(2)
    machines.wait(lambda: any(machines.working_directories[1].glob("runs/*/checkpoints/step-*")), "a copy")
    machines.hosts[0].unplug()
    gate.move_to(30)
    gate.await_ranks(2)
    machines.hosts[0].plug()
    machines.wait(lambda: "worker 1 moves from 10.77.0.2 to 10.77.0.1" in machines.events(1), "the move")
    gate.open()
    machines.await_all_exited()
    assert_close(read_outcome(machines.disks[0]).ranks, expected.ranks)


def test_run_without_standby_waits_for_lost_host(machines: Machines) -> None:
    gate = Gate(machines, "ddp_loop.py", step=17)
    running = start_run(machines, "ddp_loop.py", "--standby", "none", "--reconnect-timeout", "1")
    gate.await_ranks(3)
    machines.shut_down(1)
    gate.open()
    assert "worker 1 on 10.77.0.2 did not reconnect" in running.end().error


@pytest.mark.parametrize("fallback", ["this time replays all steps", "continues from the checkpoint of step 14"])
def test_failed_replay_of_remote_rank_falls_back(machines: Machines, oracle: Oracle, fallback: str) -> None:
    """Rank 1 dies in step 21. Its replacement raises an error in that step, once or twice."""
    gate = Gate(machines, "ddp_loop.py", step=20)
    gate.open()
    num_errors = 1 if "replays" in fallback else 2
    code = f"""
def point(place, step):
    count = sum(os.path.lexists(f"{{BOARD}}/fault-{{index}}") for index in range(3))
    if (os.environ["RANK"], place, step) == ("1", "before_step", 20) and count <= {num_errors}:
        os.symlink(".", f"{{BOARD}}/fault-{{count}}")
        assert not count, "cannot continue"
        os.kill(os.getpid(), signal.SIGKILL)
"""
    for path in (disk / "faults.py" for disk in machines.disks):
        path.write_text(path.read_text() + code)
    ended = start_run(machines, "ddp_loop.py", "--checkpoint-every", "14").end()
    assert ended.code == 0, ended.out + ended.err
    assert fallback in machines.events(0), ended.out
    assert_ranks_match(machines, [0, 1, 2], oracle("ddp_loop.py", 3))


def test_remote_ranks_give_and_take_moving_averages(machines: Machines) -> None:
    for disk in machines.disks:
        (disk / "averages.py").write_text(AVERAGES)
    ended = machines.paceline(0, "run", "--hosts", "localhost,10.77.0.2", "averages.py", "1", "1:10", "0:15").end()
    assert ended.code == 0, ended.out + ended.err
    assert machines.events(0).count("has copied `copied`") == 2, ended.out + ended.err
    result = json.loads((machines.disks[0] / "result-0.json").read_text())
    assert result["copied"] == pytest.approx(RIGHT_MOVING_AVERAGE)
