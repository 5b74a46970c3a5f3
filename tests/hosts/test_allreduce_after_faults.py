"""After each kind of fault the machines all-reduce again, as the bytes at the coordinator's machine show."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.fixture
def machines(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machines]:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(request.param, tmp_path) as started:
        (started.shared_directory / "large").touch()
        yield started


@pytest.mark.parametrize("machines", [pytest.param(4, marks=pytest.mark.slow), 5, 6], indirect=True)
def test_machines_allreduce_after_loss_and_return(machines: Machines) -> None:
    """Five machines and more use a ring, so five change their algorithm twice."""
    everyone = range(len(machines.hosts))
    machines.run()
    machines.await_allreduce(*everyone)
    machines.lose(2)
    machines.await_allreduce(*(machine for machine in everyone if machine != 2))
    machines.hosts[2].plug()
    machines.await_allreduce(*everyone)
    machines.finish()


@pytest.mark.parametrize("machines", [3], indirect=True)
def test_machines_allreduce_after_deaths_of_workers(machines: Machines) -> None:
    machines.run()
    for machine in (1, 0):
        machines.signal_process(machine, f"paceline:w{machine}", signal.SIGKILL)
        machines.wait(lambda n=2 - machine: machines.events(0).count('"kind":"died"') >= n, "the death")
        machines.await_allreduce(0, 1, 2)
    machines.finish()


@pytest.mark.parametrize("machines", [3], indirect=True)
def test_machines_allreduce_after_takeover_and_return(machines: Machines) -> None:
    machines.run()
    machines.hosts[0].unplug()
    machines.await_coordinator(1, 2)
    machines.hosts[0].plug()
    machines.await_allreduce(1, 0, 2)
    machines.finish()
