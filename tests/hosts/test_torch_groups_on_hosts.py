"""Scripts on torch's own process groups match torchrun on two machines that share no files."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ddp.commands import Oracle, assert_refused
from tests.support.ddp.commands import oracle as oracle
from tests.support.ddp.gates import Gate, assert_ranks_match
from tests.support.ddp.sharded import KINDS, commands
from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import RunningCommand

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

RUN = ("run", "--hosts", "localhost,10.77.0.2", "--threads", "1")
ZERO = "sharded_loop.py zero"  # its state is large enough to stay on the second machine


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(2, tmp_path) as two:
        yield two


def train_past_checkpoint(machines: Machines, command: str, *options: str) -> tuple[RunningCommand, Gate]:
    gate = Gate(machines, command, step=12)
    options = ("--trust-network", "--process-groups", "torch", "--checkpoint-every", "10", *options)
    running = machines.paceline(0, *RUN, *options, *command.split())
    running.wait_for_output("has trained step 12")
    gate.await_ranks(2)
    machines.wait(lambda: "checkpoint of step 10 saved" in machines.events(0), "the checkpoint")
    return running, gate


@pytest.mark.parametrize("command", commands(KINDS, always="fsdp2"))
def test_kill_and_resume_on_two_hosts_match_torchrun(command: str, machines: Machines, oracle: Oracle) -> None:
    running, gate = train_past_checkpoint(machines, command)
    machines.signal_process(1, "paceline:w1", signal.SIGKILL)
    gate.move_to(17)
    gate.await_ranks(2)
    running.signal(signal.SIGINT)
    machines.wait(lambda: "stopping after this step" in machines.events(0), "the stop")
    gate.open()
    assert running.end().code == 130
    ended = machines.paceline(0, "resume").end()
    assert ended.code == 0, ended.out + ended.err
    events = machines.events(0)
    assert "continues from the checkpoint of step 10" in events
    assert "checkpoint of step 18 saved" in events
    assert "warning:" not in events
    assert_ranks_match(machines, [0, 1], oracle(command))


@pytest.mark.long
def test_groups_cross_network_only_if_it_is_trusted(machines: Machines, oracle: Oracle) -> None:
    Gate(machines, ZERO, step=0).open()
    assert_refused(machines.paceline(0, *RUN, *ZERO.split()).end(), "no encryption", fix="--trust-network")
    ended = machines.paceline(0, *RUN, "--trust-network", *ZERO.split()).end()
    assert (ended.code, "warning:" in ended.out + ended.err) == (0, False), ended.out + ended.err
    assert_ranks_match(machines, [0, 1], oracle(ZERO))


@pytest.mark.long
def test_run_continues_when_lost_host_returns(machines: Machines, oracle: Oracle) -> None:
    running, gate = train_past_checkpoint(machines, ZERO)
    machines.hosts[1].unplug()
    gate.open()
    machines.wait(lambda: "are lost" in machines.events(0), "the loss")
    machines.hosts[1].plug()
    ended = running.end()
    assert ended.code == 0, ended.out + ended.err
    assert_ranks_match(machines, [0, 1], oracle(ZERO))
    machines.await_all_exited()


@pytest.mark.long
def test_host_lost_for_good_ends_run(machines: Machines) -> None:
    running, gate = train_past_checkpoint(machines, ZERO, "--reconnect-timeout", "3")
    machines.lose(1)
    gate.open()
    assert_refused(running.end(), "10.77.0.2")


@pytest.mark.long
def test_damaged_shards_end_run(machines: Machines) -> None:
    running, gate = train_past_checkpoint(machines, ZERO)
    (part,) = machines.working_directories[1].glob("runs/*/parts/part-*")
    part.write_bytes(part.read_bytes()[:-4] + b"oops")
    machines.signal_process(1, "paceline:w1", signal.SIGKILL)
    gate.open()
    assert_refused(running.end(), "lacks the shards of worker 1")
