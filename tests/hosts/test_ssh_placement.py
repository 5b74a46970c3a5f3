"""Claims about stages and servers on the machines of ``--hosts``, and about ``paceline scale --hosts``.

The machines are behind firewalls with one open port.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts.machines import OPEN_PORT, Machines, start_machines
from tests.support.hosts.namespaces import firewall_unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.hosts.stage_scripts import SCRIPT
from tests.support.processes.runner import RunningCommand

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
SECOND, THIRD = "10.77.0.2", "10.77.0.3"
# Each process that runs the script leaves a file on its machine.
# This script creates a directory on each machine that runs it. A file would also be copied to the first machine.
MARKING_SCRIPT = SCRIPT.replace(
    "torch.manual_seed(1)", "__import__('os').makedirs('has-run', exist_ok=True)\ntorch.manual_seed(1)"
)
# Worker 0 waits after step 12 until it can read the file ``gone``.
WAITING_SCRIPT = MARKING_SCRIPT.replace(
    "        schedule.step()",
    """        schedule.step()
        if run.step == 12 and run.is_main and __import__("os").path.exists("gone"):
            print("it waits", flush=True)
            open("gone").read()""",
)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if why := firewall_unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path, firewall=True) as started:
        yield started


def start_script(machines: Machines, script: str, *options: str) -> RunningCommand:
    machines.write("small.py", script)
    return machines.paceline(0, "run", "--port", str(OPEN_PORT), *options, "small.py")


def start_counting(machines: Machines, *options: str) -> RunningCommand:
    words = (
        "--checkpoint-every",
        "2s",
        "--port",
        str(OPEN_PORT),
        *options,
        "train.py",
        f"at:{machines.shared_directory}",
    )
    return machines.paceline(0, "run", *words)


def assert_matches_single_process(machines: Machines, machine_of_worker_0: int, script: str = SCRIPT) -> None:
    disk = machines.working_directories[machine_of_worker_0]
    actual = json.loads((disk / "parameters.json").read_text())
    subprocess.run([sys.executable, "-c", script], cwd=disk, check=True)
    for values, expected in zip(actual, json.loads((disk / "parameters.json").read_text()), strict=True):
        assert values == pytest.approx(expected, rel=1e-12, abs=1e-12)


def machines_that_ran_script(machines: Machines) -> list[int]:
    return [machine for machine, disk in enumerate(machines.working_directories) if (disk / "has-run").exists()]


@pytest.mark.parametrize(
    ("hosts", "used"), [(f"localhost,{SECOND}", [0, 1]), (f"localhost,{SECOND}:2,{THIRD}", [0, 1, 2])]
)
def test_pipeline_over_ssh_matches_single_process(machines: Machines, hosts: str, used: list[int]) -> None:
    ended = start_script(machines, MARKING_SCRIPT, "--hosts", hosts, "--layout", "pipeline:2").end()
    assert ended.code == 0, ended.out + ended.err
    machines.await_all_exited()
    assert machines_that_ran_script(machines) == used
    assert_matches_single_process(machines, 0)


def test_pipeline_continues_from_checkpoint_when_lost_machine_returns(machines: Machines) -> None:
    pipe = machines.disks[0] / "gone"
    subprocess.run(["mkfifo", pipe], check=True)
    options = "--hosts", f"localhost,{SECOND}", "--layout", "pipeline:2", "--checkpoint-every", "5"
    running = start_script(machines, WAITING_SCRIPT, *options)
    running.wait_for_output("it waits")
    machines.wait(lambda: bool([*machines.disks[0].glob("runs/*/checkpoints/step-*")]), "a checkpoint")
    pipe.unlink()
    machines.lose(1)
    machines.wait(lambda: f"the layers on {SECOND} are lost" in machines.events(0), "the loss")
    machines.hosts[1].plug()
    ended = running.end()
    assert ended.code == 0, ended.out + ended.err
    assert "the run continues from the checkpoint of step" in ended.out + ended.err
    assert_matches_single_process(machines, 0)


def with_buffers(script: str) -> str:
    layers = "*(layer for _ in range(3) for layer in (nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 16))),"
    ending = "json.dump([each.flatten().tolist() for each in model.buffers()], open('buffers.json', 'w'))\n"
    return (
        script.replace("nn.Tanh(),", layers)
        .replace("nn.Linear(16, 16)", "nn.Linear(16, 16, False)")
        .replace("nn.Linear(8, 16)", "nn.Linear(8, 16, False)")
        + ending
    )


def test_pipeline_of_version_0_6_with_buffers_resumes(release, tmp_path: Path) -> None:
    """That version saved only the first machine's buffers. In training, batch norm does not read them."""
    if why := firewall_unavailable_reason():
        pytest.skip(why)
    with start_machines(2, tmp_path, variables="PYTHONPATH") as machines:
        machines.write("small.py", with_buffers(SCRIPT))
        options = f"--hosts localhost,{SECOND} --layout pipeline:2 --steps 10 --checkpoint-every 10".split()
        stopped = machines.paceline(0, "run", *options, "small.py", PYTHONPATH=str(release("0.6.0"))).end()
        assert stopped.code == 0, stopped.out + stopped.err
        machines.await_all_exited()
        resumed = machines.paceline(0, "resume", "--steps", "999").end()
        assert resumed.code == 0, resumed.out + resumed.err
        assert_matches_single_process(machines, 0, with_buffers(SCRIPT))


@pytest.mark.parametrize("hosts", [f"localhost,{SECOND},{THIRD}", f"localhost,{SECOND}"])
def test_layers_of_machine_that_stays_away_move_to_others_with_their_buffers(machines: Machines, hosts: str) -> None:
    disk = machines.disks[0]
    subprocess.run(["mkfifo", disk / "gone"], check=True)
    options = "--hosts", hosts, "--layout", f"pipeline:{hosts.count(',') + 1}", "--checkpoint-every", "5"
    running = start_script(machines, with_buffers(WAITING_SCRIPT), *options, "--reconnect-timeout", "10")
    running.wait_for_output("it waits")
    machines.wait(lambda: any(disk.glob("runs/*/checkpoints/step-*")), "a checkpoint")
    (disk / "gone").unlink()
    machines.lose(1)
    ended = running.end()
    assert (ended.code, "continues from the checkpoint" in ended.out) == (0, True), ended.out + ended.err
    actual = {name: json.loads((disk / name).read_text()) for name in ("parameters.json", "buffers.json")}
    subprocess.run([sys.executable, "-c", with_buffers(SCRIPT)], cwd=disk, check=True)
    for name, tensors in actual.items():
        assert tensors == [pytest.approx(each, abs=1e-9) for each in json.loads((disk / name).read_text())]


@pytest.mark.parametrize(
    ("hosts", "server_hosts", "with_workers"),
    [
        (f"localhost,{SECOND},{THIRD}", "own", [1, 2]),
        (f"localhost,{SECOND},{THIRD}:2", "own:2", [2]),
        (f"localhost,{SECOND}", "2", [0, 1]),
    ],
)
def test_servers_over_ssh_match_single_process(
    machines: Machines, hosts: str, server_hosts: str, with_workers: list[int]
) -> None:
    ended = start_script(
        machines, MARKING_SCRIPT, "--hosts", hosts, "--servers", "2", "--server-hosts", server_hosts
    ).end()
    assert ended.code == 0, ended.out + ended.err
    machines.await_all_exited()
    assert machines_that_ran_script(machines) == with_workers
    assert_matches_single_process(machines, with_workers[0])


@pytest.mark.parametrize(("lost", "coordinator"), [(1, 0), (0, 1)])
def test_lost_server_machine_loses_no_sample(machines: Machines, lost: int, coordinator: int) -> None:
    start_counting(machines, "--hosts", f"localhost,{SECOND},{THIRD}:2", "--servers", "2", "--server-hosts", "own:2")
    machines.await_steps(2)
    machines.await_checkpoint_copy(1)
    machines.lose(lost)
    machines.wait(lambda: "from the checkpoint of step" in machines.events(coordinator), "the return to a checkpoint")
    machines.await_steps(2)
    machines.finish()


@pytest.mark.long
def test_scale_adds_and_removes_machines_without_losing_steps(machines: Machines) -> None:
    running = start_counting(machines, "--hosts", f"localhost,{SECOND}")
    machines.await_steps(0, 1)
    refused = machines.paceline(0, "scale", "--hosts", "localhost,no..such..host").end()
    assert (refused.code != 0, "no SSH connection to no..such..host" in refused.err) == (True, True), refused.err
    scaled = machines.paceline(0, "scale", "--hosts", f"localhost,{THIRD}:2").end()
    assert (scaled.code, "continues with 3 workers" in scaled.out) == (0, True), scaled.err
    machines.await_steps(0, 2)
    steps_of_removed_machine = machines.steps(1)
    machines.finish()
    ended = running.end()
    assert ended.code == 0, ended.out + ended.err
    assert machines.steps(1) == steps_of_removed_machine
    assert machines.max_rollback(0) <= 0
