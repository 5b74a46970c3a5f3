"""A run with ``--hosts`` names the machine or link that holds it back."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from tests.support.hosts.machines import COUNTING_SCRIPT, Machines, start_machines
from tests.support.hosts.namespaces import firewall_unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
THIRD = "10.77.0.3"
Start = Callable[..., Machines]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    if why := firewall_unavailable_reason():
        pytest.skip(why)
    with ExitStack() as opened:

        def start(count: int, script: str = COUNTING_SCRIPT, **options: object) -> Machines:
            machines = opened.enter_context(start_machines(count, tmp_path, **options))
            machines.write("train.py", script)
            (machines.shared_directory / "large").touch()
            return machines

        yield start


@pytest.mark.no_fork_server
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this CPU has one set of kernels")
def test_run_names_slow_link_and_other_cpu(start: Start) -> None:
    machines = start(3)
    running = machines.run("--standby", "none", ATEN_CPU_CAPABILITY="default")
    machines.hosts[2].slow("5mbit")
    running.wait_for_output(f"the link of {THIRD} holds the run back")
    assert "all gradients pass through the first machine" in running.out
    machines.paceline(0, "stop").end()
    running.end()
    shown = json.loads(machines.paceline(0, "runs", "show", "--json").end().out)["info"]
    assert THIRD in shown["bottleneck"]
    slow = shown["machine_statuses"][2]
    assert 2.5e6 < 8 * slow["send_bytes_per_s"] < 10e6
    assert sum(machine["share"] for machine in shown["machine_statuses"]) == pytest.approx(1)
