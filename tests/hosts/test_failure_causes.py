"""A run names the signal that has ended a worker on any machine, and a kill for lack of memory as such."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from benchmarks.harness.row_memory import MemoryCgroup
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

LIMIT_BYTES = 900_000_000
SCRIPT = """
import os, signal, torch, paceline

run = paceline.init()
weight = torch.nn.Parameter(torch.zeros(1))
optimizer = run.wrap(torch.optim.SGD([weight], lr=0.1))
for step in range(10**9):
    weight.grad = torch.ones(1)
    optimizer.step()
    if step > 2 and run.rank == 1:
        {fault}
"""
CRASH = "os.kill(os.getpid(), signal.SIGSEGV)"


@pytest.fixture(autouse=True)
def namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(why)


def read_error(machines: Machines, hosts: str, fault: str) -> str:
    machines.write("train.py", SCRIPT.format(fault=fault))
    options = "--hosts", hosts, "--restarts", "0", "--min-workers", "2"
    return machines.paceline(0, "run", *options, "train.py").end().err


def test_kill_for_lack_of_memory_is_named(tmp_path: Path) -> None:
    try:
        cgroup = MemoryCgroup("small-host", LIMIT_BYTES)
    except OSError as error:
        pytest.skip(f"cannot make a cgroup: {error}")
    with cgroup, start_machines(2, tmp_path, cgroup_prefixes=[(), cgroup.exec_prefix]) as machines:
        output = read_error(machines, "localhost,10.77.0.2", f"torch.ones({LIMIT_BYTES})")
        assert cgroup.kills
    assert "worker 1 on 10.77.0.2 is lost: it was killed by SIGKILL for lack of memory" in output
    assert "network" not in output


def test_signal_is_named_on_first_machine(tmp_path: Path) -> None:
    with start_machines(1, tmp_path) as machines:
        assert "is lost: it was killed by SIGSEGV\n" in read_error(machines, "localhost:2", CRASH)


def test_signal_on_invited_machine_is_named_on_both_machines(tmp_path: Path) -> None:
    with start_machines(2, tmp_path, empty=[1], old=[], without_sshd=[1]) as machines:
        script = SCRIPT.replace("run = ", f"if os.uname().nodename == 'host1':\n    {CRASH}\nrun = ")
        machines.write("train.py", script.format(fault="pass"))
        running = machines.paceline(0, "run", "--open", "train.py")
        running.wait_for_output(" parameters · ")
        (invitation := machines.shared_directory / "invitation").write_text(machines.paceline(0, "invite").end().out)
        joined = machines.paceline(1, "join", "--yes", "--invitation", str(invitation)).end()
        assert "worker 1 was killed by SIGSEGV" in joined.err
        running.wait_for_output("worker 1 on host1 is lost: it was killed by SIGSEGV")
