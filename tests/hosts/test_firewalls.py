"""Claims about ``--hosts`` on machines whose firewalls let only SSH and the port of ``--port`` in."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.errors import HostError
from tests.support.embeddings.scripts import ORACLE_SCRIPT
from tests.support.hosts.machines import OPEN_PORT, Machines, start_machines
from tests.support.hosts.namespaces import Host, firewall_unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import CommandResult

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
HOSTS = ("--hosts", "localhost,10.77.0.2,10.77.0.3")
PORT = ("--port", str(OPEN_PORT))


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if why := firewall_unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path, firewall=True, variables="TMPDIR STARTED_BY_A_TEST") as machines:
        yield machines


def tcp_sockets(host: Host, *selection: str) -> str:
    return subprocess.check_output([*host.exec_prefix, "ss", "-Htnp", *selection], text=True)


def doctor(machines: Machines, *options: str) -> tuple[int, list[tuple[str, str]]]:
    ended = machines.paceline(0, "doctor", *HOSTS, *options, "--json").end()
    return ended.code, [(result["told"], result["fix"]) for result in json.loads(ended.out)]


def output(ended: CommandResult) -> str:
    return " ".join((ended.out + ended.err).split())


@pytest.mark.slow
def test_allreduce_needs_one_port(machines: Machines) -> None:
    running = machines.run(every="1h")
    assert "paceline:w2" in tcp_sockets(machines.hosts[2], "dst", f"10.77.0.2:{OPEN_PORT}")  # the all-reduce
    for host in machines.hosts:
        ports = {line.split()[3].rpartition(":")[2] for line in tcp_sockets(host, "--listening").splitlines()}
        assert ports - {"22"} == {str(OPEN_PORT)}
    machines.finish()
    ended = running.end()
    assert (ended.code, "cannot" in output(ended)) == (0, False), output(ended)


def test_takeover_loses_no_step_and_lost_machine_rejoins(machines: Machines) -> None:
    machines.run()
    machines.lose(0)
    machines.await_coordinator(1, 2)
    assert "continues after step" in machines.events(1), machines.report()
    machines.hosts[0].plug()
    again = machines.paceline(0, "attach")
    machines.await_coordinator(1, 0, 2)
    machines.finish()
    assert again.end().code == 0


def test_lost_worker_machine_rejoins(machines: Machines) -> None:
    running = machines.run()
    machines.lose(2)
    running.wait_for_output("worker 2 on 10.77.0.3 is lost")
    machines.await_steps(0, 1)
    machines.hosts[2].plug()
    machines.await_steps(0, 1, 2)
    machines.finish()
    assert running.end().code == 0


def test_embeddings_match_single_process(machines: Machines, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path / "work"))
    ended = machines.paceline(0, "run", *HOSTS, *PORT, ORACLE_SCRIPT, "found.json").end()
    assert ended.code == 0, output(ended)
    assert max(json.loads((machines.disks[0] / "found.json").read_text()).values()) < 1e-12
    assert "warning" not in output(ended)


def test_closed_port_of_first_machine_is_error_before_training(machines: Machines) -> None:
    machines.hosts[0].set_firewall()
    ended = machines.paceline(0, "run", *HOSTS, *PORT, "train.py", f"at:{machines.shared_directory}").end()
    assert ended.code == HostError.exit_code
    assert f"10.77.0.2, 10.77.0.3 cannot connect to this machine at 10.77.0.1 port {OPEN_PORT}" in output(ended)
    assert f"sudo ufw allow {OPEN_PORT}/tcp" in output(ended)
    machines.await_all_exited()


def test_closed_ports_of_all_other_machines_are_warning_and_run_trains(machines: Machines) -> None:
    for host in machines.hosts[1:]:
        host.set_firewall()
    running = machines.run(every="1h")
    running.wait_for_output("warning: 10.77.0.3 cannot connect to 10.77.0.2")
    machines.finish()
    ended = running.end()
    assert (ended.code, f"on 10.77.0.2: sudo ufw allow {OPEN_PORT}/tcp" in output(ended)) == (0, True), output(ended)


def test_doctor_names_each_closed_direction(machines: Machines) -> None:
    assert doctor(machines, *PORT) == (0, [(f"all 3 machines can connect to each other at port {OPEN_PORT}", "")])
    code, results = doctor(machines)
    assert (code, ["--port N" in fix for _, fix in results]) == (HostError.exit_code, [True] * 3)
    machines.hosts[2].set_firewall()
    message = f"this machine, 10.77.0.2 cannot connect to 10.77.0.3 at port {OPEN_PORT}: no answer within 4 s"
    fix = f"on 10.77.0.3: sudo ufw allow {OPEN_PORT}/tcp"
    assert doctor(machines, *PORT) == (HostError.exit_code, [(message, fix)])
