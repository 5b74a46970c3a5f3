"""Claims about ``paceline.Embedding`` with ``--hosts``: embedding servers on several machines, any of which may be
lost."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.embeddings.scripts import DENSE_REFERENCE_SCRIPT, FAULTS, ORACLE_SCRIPT, checked_result
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import firewall_unavailable_reason, unavailable_reason
from tests.support.hosts.ssh_server import SERVER, processes_on
from tests.support.processes.runner import CommandResult, RunningCommand

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
MachineFactory = Callable[..., Machines]
EPOCHS = 20
# Makes dense_reference.py a script for ``Machines.run``: it notes its steps, which are slow until the file ``end``
# appears.
_RECORD_STEPS = """
        time.sleep(0.3 * (not os.path.exists(f"{board}/end")))  # stands for the computing of a larger model
        with open(f"{board}/steps-{os.uname().nodename[-1]}", "a") as steps:
            steps.write(f"{time.time()} {run.step}\\n")
        optimizer.step()
"""
SLOW = f"import sys, time\nboard, sys.argv[1] = sys.argv[1].removeprefix('at:'), '{EPOCHS}'\n"
SLOW += Path(DENSE_REFERENCE_SCRIPT).read_text().replace("\n        optimizer.step()\n", _RECORD_STEPS)


@pytest.fixture
def make_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MachineFactory]:
    """Makes machines that keep their rows on their own disks."""
    if why := unavailable_reason():
        pytest.skip(why)
    with ExitStack() as opened:

        def make(count: int, *, firewall: bool = False) -> Machines:
            if firewall and (why := firewall_unavailable_reason()):
                pytest.skip(why)
            machines = opened.enter_context(
                start_machines(count, tmp_path, variables="TMPDIR STARTED_BY_A_TEST", firewall=firewall)
            )
            monkeypatch.setenv("TMPDIR", str(tmp_path / "work"))
            for disk in machines.disks:
                (disk / "train.py").write_text(SLOW)
            return machines

        yield make


def command(machines: Machines, count: int, *words: str) -> CommandResult:
    """Runs ``paceline run`` or ``paceline resume`` on the first ``count`` machines."""
    names = ",".join(["localhost", *(host.address for host in machines.hosts[1:count])])
    return replace(machines.paceline(0, words[0], "--hosts", names, *words[1:]).end(), cwd=machines.disks[0])


def hosts_with_rows(machines: Machines) -> list[int]:
    return [number for number, disk in enumerate(machines.disks) for _ in disk.glob("paceline-rows-*")]


def finish(machines: Machines) -> None:
    """Lets the script end. Checks that no gradient is lost or applied twice, and that nothing is left."""
    (machines.shared_directory / "end").touch()
    machines.await_all_exited()
    results = [disk for disk in machines.disks if (disk / "result.json").exists()]
    # Worker 0 writes result.json, and the coordinator's machine gets a copy.
    assert len({(disk / "result.json").read_text() for disk in results}) == 1, machines.report()
    checked_result(CommandResult(0, "", "", results[0]), EPOCHS)
    assert hosts_with_rows(machines) == []


@pytest.mark.parametrize(("count", "options"), [(2, ()), (3, ()), (2, ("--servers", "3"))])
def test_ssh_hosts_match_single_process(make_hosts: MachineFactory, count: int, options: tuple[str, ...]) -> None:
    machines = make_hosts(count)
    ended = command(machines, count, "run", *options, ORACLE_SCRIPT, "found.json")
    assert ended.code == 0, ended.out + ended.err
    found = json.loads((ended.cwd / "found.json").read_text())
    assert len(found) == 9
    assert max(found.values()) < 1e-12, found
    assert "warning" not in ended.out + ended.err
    assert hosts_with_rows(machines) == []


@pytest.mark.parametrize("pace", ["sync", "async", "bounded:2"])
def test_gradients_apply_exactly_once_despite_kills(make_hosts: MachineFactory, pace: str) -> None:
    machines = make_hosts(2)
    ended = command(machines, 2, "run", "--pace", pace, "--restarts", "9", DENSE_REFERENCE_SCRIPT, "8", *FAULTS)
    checked_result(ended, 8)
    assert all((machines.disks[1] / fault).exists() for fault in FAULTS)
    assert "was killed by SIGKILL; another takes its place" in ended.out + ended.err
    assert hosts_with_rows(machines) == []


def test_stopped_run_resumes_with_different_host_count(make_hosts: MachineFactory) -> None:
    machines = make_hosts(3)
    running = machines.paceline(0, "run", "--hosts", f"localhost,{machines.hosts[1].address}", *_script(machines))
    machines.await_steps(0, 1)
    assert hosts_with_rows(machines) == [0, 1]
    running.signal(signal.SIGINT)
    assert running.end().code == 130
    (machines.shared_directory / "end").touch()
    resumed = command(machines, 3, "resume")
    checked_result(resumed, EPOCHS)
    assert "on 3 embedding servers" in resumed.out + resumed.err


def _script(machines: Machines) -> tuple[str, str]:
    return "train.py", f"at:{machines.shared_directory}"


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_lost_host_rolls_run_back_and_rejoins(make_hosts: MachineFactory, pace: str) -> None:
    machines = make_hosts(3)
    running = machines.run("--pace", pace)
    machines.lose(1)
    running.wait_for_output("are lost; the run continues from the checkpoint of step")
    assert "with 2 workers" in running.out + running.err
    machines.await_steps(0, 2)
    machines.hosts[1].plug()
    machines.await_steps(1)
    assert hosts_with_rows(machines) == [0, 2]
    finish(machines)
    ended = running.end()
    assert ended.code == 0, ended.err
    assert "error" not in ended.out + ended.err


@pytest.mark.parametrize(("server_hosts", "with_rows"), [("own", [0]), ("own:2", [0, 1])])
def test_rows_live_on_server_machines(make_hosts: MachineFactory, server_hosts: str, with_rows: list[int]) -> None:
    machines = make_hosts(3, firewall=True)
    running = _start_with_server_machines(machines, server_hosts)
    assert hosts_with_rows(machines) == with_rows
    finish(machines)
    assert "on 3 embedding servers" in running.end().out + running.err


def test_lost_server_machine_rolls_rows_back(make_hosts: MachineFactory) -> None:
    machines = make_hosts(3)
    _start_with_server_machines(machines, "own:2")
    machines.await_checkpoint_copy(1)
    machines.lose(1)
    machines.wait(lambda: "continues from the checkpoint of step" in machines.events(0), "the return to a checkpoint")
    machines.await_steps(2)
    shutil.rmtree(machines.disks[1])
    assert hosts_with_rows(machines) == [0]
    finish(machines)


def _start_with_server_machines(machines: Machines, server_hosts: str) -> RunningCommand:
    hosts = f"localhost,{machines.hosts[1].address},{machines.hosts[2].address}" + ":2" * (server_hosts == "own:2")
    options = "--servers", "3", "--server-hosts", server_hosts, "--checkpoint-every", "3s", *machines.port_options
    running = machines.paceline(0, "run", "--hosts", hosts, *options, *_script(machines))
    machines.await_steps(2)
    return running


def test_partitioned_host_deletes_rows_and_run_restarts(make_hosts: MachineFactory) -> None:
    machines = make_hosts(2)
    running = machines.run("--standby", "none", every="60m")
    machines.hosts[1].unplug()
    running.wait_for_output("the run continues from the start, as there is no checkpoint, with 1 worker")
    machines.await_steps(0)
    assert hosts_with_rows(machines) == [0]
    assert not [
        process
        for process in processes_on(machines.hosts[1])
        if "paceline:keeper" in process or "paceline:r" in process
    ]
    machines.kill(1)  # its agent would wait for ten minutes
    finish(machines)


def test_standby_links_row_files_that_it_has(make_hosts: MachineFactory) -> None:
    machines, checkpoints_by_file = make_hosts(2), dict[tuple[str, int], set[str]]()
    machines.run(every="1s")

    def has_file_in_two_checkpoints() -> bool:
        with suppress(FileNotFoundError):
            for path in machines.working_directories[1].glob("runs/*/checkpoints/step-*/rows-0*"):
                checkpoints_by_file.setdefault((path.name, path.stat().st_mtime_ns), set()).add(path.parent.name)
        return any(len(checkpoints) > 1 for checkpoints in checkpoints_by_file.values())

    machines.wait(has_file_in_two_checkpoints, "a file of rows that the standby has not received again")
    finish(machines)


def test_standby_resumes_with_rows_of_copied_checkpoint(make_hosts: MachineFactory) -> None:
    machines = make_hosts(3)
    machines.run()
    assert [*machines.working_directories[1].glob("runs/*/checkpoints/step-*/rows-heads.safetensors")]
    machines.lose(0)
    machines.await_coordinator(1, 2)
    machines.wait(lambda: "continues from the checkpoint of step" in machines.events(1), "the takeover")
    machines.await_steps(1, 2)
    machines.wait(lambda: hosts_with_rows(machines) == [0, 1, 2], "the end of the lost coordinator's servers")
    machines.lose(2)  # the new coordinator, too, outlives embedding servers
    machines.wait(lambda: "are lost; the run continues from" in machines.events(1), "the return to a checkpoint")
    for lost in (0, 2):
        shutil.rmtree(machines.disks[lost])
    finish(machines)


def test_killed_run_leaves_no_rows(make_hosts: MachineFactory) -> None:
    machines = make_hosts(2)
    machines.run(every="60m").signal(signal.SIGKILL)
    machines.await_all_exited()
    assert hosts_with_rows(machines) == []
